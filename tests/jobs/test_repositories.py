"""A project gets what `uv run` or `poetry run` gives it: workspaces, extras, groups and versions from git."""

import functools
import hashlib
import http.server
import json
import socket
import subprocess
import threading
import zipfile
from pathlib import Path

import pytest

from raftos.client.jobs import tree
from raftos.client.jobs.package import Package
from raftos.client.jobs.project import Project, Selection
from raftos.errors import InvalidInput
from raftos.state.domains.tasks.spec import Spec
from tests.trees import write

pytestmark = [pytest.mark.timeout(300), pytest.mark.usefixtures("project")]

LIST = "import importlib.metadata as m; print(*sorted({each.name for each in m.distributions()}))"
BACKEND = '[build-system]\nrequires = {}\nbuild-backend = "{}"\n'
UV_BUILD = BACKEND.format(["uv_build"], "uv_build")
HEAD = '[project]\nname = "{}"\nversion = "1"\nrequires-python = ">=3.11"\n'
OPTIONAL = 'optional-dependencies = { fast = ["six"] }\n[dependency-groups]\ndocs = ["idna"]\n'
WORKSPACE = {
    "pyproject.toml": HEAD.format("top")
    + '[tool.uv]\nworkspace.members = ["apps/*", "lib"]\nsources.lib.workspace = true',
    "apps/web/pyproject.toml": HEAD.format("web") + 'dependencies = ["lib"]\n' + OPTIONAL + UV_BUILD,
    "apps/web/src/web/__init__.py": "import lib",
    "apps/web/a.py": LIST,
    "lib/pyproject.toml": HEAD.format("lib") + UV_BUILD,
    "lib/src/lib/__init__.py": "",
    "lib/a.py": LIST,
}
POETRY = """
[tool.poetry]
name = "app"
version = "1"
extras.fast = ["idna"]
group.test.dependencies.iniconfig = "*"
group.docs = { optional = true, dependencies.mdurl = "*" }
[tool.poetry.dependencies]
python = "^3.11"
six = "1.15.0"
idna = { version = "*", optional = true }
lib = { path = "lib", develop = true }
plain = { path = "plain" }
""" + BACKEND.format(["poetry-core"], "poetry.core.masonry.api")
DYNAMIC = '[project]\nname = "app"\ndynamic = ["version"]\nrequires-python = ">=3.11"\n'
FROM_GIT = {
    "hatch": '[tool.hatch.version]\nsource = "vcs"\n'
    + BACKEND.format(["hatchling", "hatch-vcs"], "hatchling.build"),
    "setuptools": '[tool.setuptools_scm]\nversion_file = "src/app/v.py"\nroot = ".."\n'
    + BACKEND.format(["setuptools", "setuptools-scm"], "setuptools.build_meta"),
    "pdm": '[tool.pdm.version]\nsource = "scm"\n' + BACKEND.format(["pdm-backend"], "pdm.backend"),
    "poetry": '[tool.poetry]\nversion = "0"\n[tool.poetry-dynamic-versioning]\nenable = true\n'
    + BACKEND.format(["poetry-core", "poetry-dynamic-versioning"], "poetry_dynamic_versioning.backend"),
}
VERSIONED = {"src/app/__init__.py": "", "a.py": "import importlib.metadata as m; print(m.version('app'))"}
COMMIT = "git add . && git -c user.name=a -c user.email=a@example.org commit -q --allow-empty -m a"


def shell(line):
    return subprocess.check_output(["sh", "-c", line], text=True).strip()


@pytest.fixture
def printed(cluster):
    def run(line):
        ran = cluster.cli("run", "--node", "n1", "--project", *line.split())
        assert ran.exit_code == 0, ran.stderr
        return ran.stdout.strip()

    return run


def labels_of(directory, **options):
    return {*Package(None, module="a", project=directory, **options).spec("/.jobs/a/staged", Spec(())).where}


@pytest.mark.parametrize("is_locked", [True, False])
def test_workspace_member_gets_the_packages_of_uv_run(printed, is_locked):
    write(WORKSPACE)
    if is_locked:
        shell("uv lock -q")
    assert printed("apps/web a.py --extra fast --group docs") == "idna lib six web"
    assert printed("apps/web a.py") == "lib web"
    assert printed("lib a.py") == "lib"
    assert printed(". lib/a.py --package web --extra fast") == "lib six web"


def test_member_runs_in_its_directory_with_its_inputs_and_secret_files(cluster, printed, monkeypatch):
    write({**WORKSPACE, "top.txt": "top ", "../in.txt": "input ", "apps/web/big": ""})
    write({"apps/web/a.sh": 'test ! -e big && cat ../../top.txt "$1" keys/a'})
    with cluster.client() as client:
        client.secrets.set("member", b"secret")
    monkeypatch.chdir("apps/web")
    line = ". a.sh --exclude /big --secret-file member=keys/a --input ../../../in.txt -- ../../../in.txt"
    assert printed(line) == "top input secret"


def uploaded(directory, **options):
    contents = Package(None, module="a", project=directory, **options).contents.values()
    return {each.name for each in contents if isinstance(each, Path)}


def test_member_gets_other_files_only_if_it_needs_them(caplog):
    write({**WORKSPACE, "notes": "1", ".env": "2"})
    assert uploaded("lib") == {"pyproject.toml", "__init__.py", "a.py"}
    assert caplog.text == ""
    assert uploaded("lib", selection=Selection("lib")) & {"notes", ".env"} == {"notes"}
    assert "notes" in uploaded("apps/web")
    assert "whole workspace" in caplog.text
    Path("lib/README").symlink_to("../notes")
    assert "notes" in uploaded("lib")


def test_include_pattern_does_not_undo_a_members_excludes():
    write({**WORKSPACE, "apps/web/key": "secret"})
    assert "key" not in uploaded("apps/web", exclude=["/key", "+ */"])


def test_member_of_an_unresolvable_workspace_is_rejected():
    write({**WORKSPACE, "apps/web/pyproject.toml": HEAD.format("web") + 'dependencies = ["six<1", "six>2"]'})
    with pytest.raises(InvalidInput, match="cannot resolve"):
        labels_of("lib")


def test_package_that_only_nodes_can_build_is_sent_without_a_version(caplog):
    write({"pyproject.toml": HEAD.format("app") + "[tool.setuptools_scm]\n" + BACKEND.format([], "missing")})
    shell(f"git init -q && {COMMIT}")
    assert "uv" in labels_of(".")
    assert "no version from git" in caplog.text


def test_stale_workspace_lock_is_updated_for_the_job(cluster):
    write(WORKSPACE)
    shell("uv lock -q && sed -i s/idna/mdurl/ apps/web/pyproject.toml")
    ran = cluster.cli("run", "--project", "apps/web", "a.py", "--group", "docs")
    assert ran.stdout == "lib mdurl web\n", ran.stderr
    assert "is stale" in ran.stderr, ran.stderr
    assert "mdurl" not in Path("uv.lock").read_text()


def test_member_of_an_oversized_workspace_is_rejected(monkeypatch):
    write(WORKSPACE)
    monkeypatch.setattr(tree, "MAX_FILES", 3)
    with pytest.raises(InvalidInput, match="more than 3 files"):
        labels_of("lib")


@pytest.mark.parametrize("flag", ["--package", "--extra", "--group"])
@pytest.mark.parametrize(
    "files",
    [WORKSPACE, {"requirements.txt": ""}, {"setup.py": "import setuptools; setuptools.setup(name='a')"}],
)
def test_unknown_selection_fails_before_submitting(cluster, flag, files):
    write(files)
    ran = cluster.cli("run", "--project", ".", "-m", "a", flag, "nope")
    assert ran.exit_code == 2, ran.stderr
    assert "Submitted" not in ran.stderr, ran.stderr
    assert "No such option" not in ran.stderr, ran.stderr


def test_extra_of_setup_py_is_installed(printed):
    write(
        {
            "setup.py": "import setuptools; setuptools.setup(name='a', extras_require={'t': ['six']})",
            "a.py": LIST,
        }
    )
    assert printed(". a.py --extra t") == "a six"


def test_flows_services_and_triggers_take_the_selection(cluster):
    keys = 'project = "."\npackage = "web"\nextra = "fast"\ngroups = ["docs"]\n'
    write({**WORKSPACE, "a.py": "import web, six, idna", "flow.toml": keys + '[steps.a]\nscript = "a.py"'})
    keys += 'script = "a.py"\n'
    write({"all.toml": f'[service.chosen]\nreplicas = 0\n{keys}[trigger.chosen]\ncron = "0 0 1 6 *"\n{keys}'})
    for line in ("flow run flow.toml", "apply -f all.toml"):
        ran = cluster.cli(*line.split())
        assert ran.exit_code == 0, ran.stderr
    with cluster.client() as client:

        def selection(found):
            return json.loads(client.files.cat(found.spec.argv[1]))["selection"]

        wanted = {"package": "web", "extras": ["fast"], "groups": ["docs"]}
        assert selection(client.triggers.show("chosen")) == wanted
        ran = cluster.cli("service", "update", "chosen", "--project", ".", "--script", "a.py", "--group", "")
        assert ran.exit_code == 0, ran.stderr
        assert selection(client.services.show("chosen").current) == {**wanted, "groups": [""]}


@pytest.mark.parametrize("backend", FROM_GIT)
def test_version_comes_from_the_checkout(printed, backend):
    root = "sub" if backend == "setuptools" else "."
    files = {**VERSIONED, "pyproject.toml": DYNAMIC + FROM_GIT[backend], "big": ""}
    write({f"{root}/{name}": text for name, text in files.items()})
    shell(f"git init -q && {COMMIT} && git tag v1.2.3")
    assert printed(f"{root} a.py --exclude big") == "1.2.3"
    assert shell("git status --porcelain --ignored") == ""


def test_version_follows_changes_and_can_be_overridden(printed):
    write({**VERSIONED, "pyproject.toml": DYNAMIC + FROM_GIT["hatch"]})
    assert printed(". a.py --env SETUPTOOLS_SCM_PRETEND_VERSION=7") == "7"
    shell(f"git init -q && {COMMIT} && git tag v1.2.3")
    assert printed(". a.py --env SETUPTOOLS_SCM_PRETEND_VERSION=8") == "8"
    shell("uv lock -q")
    for change in (COMMIT, "git tag v2", "echo >> a.py"):
        shell(change)
        assert printed(". a.py") == shell("uv run -q --reinstall-package app a.py")


def test_poetry_project_uses_its_lock(cluster, printed, monkeypatch, tmp_path):
    monkeypatch.setenv("POETRY_VIRTUALENVS_PATH", str(tmp_path / "environments"))
    write({"pyproject.toml": POETRY, "app/__init__.py": "", "a.py": f"{LIST}; print(m.version('six'))"})
    for name in ("lib", "plain"):
        write({f"{name}/pyproject.toml": HEAD.format(name) + UV_BUILD, f"{name}/src/{name}/__init__.py": ""})
    shell("uv tool run -q poetry lock && sed -i 's/1.15.0/^1.15/' pyproject.toml")
    ran = cluster.cli("run", "--project", ".", "a.py", "--extra", "fast")
    assert ran.exit_code == 2, ran.stderr
    assert "poetry lock" in ran.stderr, ran.stderr
    shell("uv tool run -q poetry lock")
    assert printed(". a.py") == "app iniconfig lib plain six\n1.15.0"
    assert printed(". a.py --extra fast --group docs") == "app idna iniconfig lib mdurl plain six\n1.15.0"
    assert printed(". a.py --exclude /app/") == "iniconfig lib plain six\n1.15.0"
    assert "uv" not in labels_of(".", task={"image": "python"})


def test_poetry_project_without_a_lock_is_locked_for_the_job(printed):
    write({"pyproject.toml": '[tool.poetry]\npackage-mode = false\ndev-dependencies.six = "*"', "a.py": LIST})
    assert printed(". a.py") == "six"
    assert not Path("poetry.lock").exists()


def write_empty_poetry_lock():
    """`poetry lock` would need the project's Python."""
    load = "import poetry.factory as f; p = f.Factory().create_poetry()"
    shell(f"uv tool run -q --from poetry python -c '{load}; p.locker.set_lock_data(p.package, [])'")


@pytest.mark.parametrize(("python", "files"), [("^3.99", {}), ("*", {".python-version": "3.99"})])
def test_poetry_project_fails_without_its_python(cluster, python, files):
    text = f'[tool.poetry]\npackage-mode = false\ndependencies.python = "{python}"'
    write({"pyproject.toml": text, "a.py": "import msgspec", **files})
    write_empty_poetry_lock()
    ran = cluster.cli("run", "--project", ".", "a.py")
    assert ran.exit_code, ran.stderr
    assert "3.99" in ran.stderr, ran.stderr


def write_wheel(directory, name, version):
    directory.mkdir(parents=True, exist_ok=True)
    info = f"{name}-{version}.dist-info"
    with zipfile.ZipFile(directory / f"{name}-{version}-py3-none-any.whl", "w") as wheel:
        wheel.writestr(f"{info}/METADATA", f"Metadata-Version: 2.1\nName: {name}\nVersion: {version}\n")
        wheel.writestr(f"{info}/WHEEL", "Wheel-Version: 1.0\nRoot-Is-Purelib: true\n")
        wheel.writestr(f"{info}/RECORD", "")


def test_second_index_does_not_hide_a_locked_version(cluster, tmp_path, monkeypatch):
    monkeypatch.setenv("POETRY_CACHE_DIR", str(tmp_path / "cache"))
    write_wheel(tmp_path / "raftos-test-tool", "raftos_test_tool", "1")
    write_wheel(tmp_path / "packaging", "packaging", "0.1")
    handler = functools.partial(http.server.SimpleHTTPRequestHandler, directory=tmp_path)
    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), handler) as index:
        threading.Thread(target=index.serve_forever, daemon=True).start()
        url = f"http://127.0.0.1:{index.server_port}/"
        text = f"""[tool.poetry]
            package-mode = false
            source = [{{ name = "own", url = "{url}", priority = "explicit" }}]
            [tool.poetry.dependencies]
            python = "^3.11"
            packaging = "23.2"
            raftos-test-tool = {{ version = "1", source = "own" }}
        """
        write({"pyproject.toml": text, "a.py": "import packaging; print(packaging.__version__)"})
        try:
            ran = cluster.cli("run", "--project", ".", "a.py")
        finally:
            index.shutdown()
    assert ran.stdout == "23.2\n", ran.stderr
    assert "warning" not in ran.stderr, ran.stderr


def test_locked_libraries_of_a_mirror_need_no_other_index(cluster, tmp_path, monkeypatch):
    write_wheel(tmp_path / "mirror/raftos-test-tool", "raftos_test_tool", "1")
    digest = hashlib.sha256(next(tmp_path.glob("mirror/*/*.whl")).read_bytes()).hexdigest()
    handler = functools.partial(http.server.SimpleHTTPRequestHandler, directory=tmp_path / "mirror")
    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), handler) as mirror, socket.socket() as blocked:
        threading.Thread(target=mirror.serve_forever, daemon=True).start()
        blocked.bind(("127.0.0.1", 0))
        exported = f"""--extra-index-url http://127.0.0.1:{mirror.server_port}
            --index-url http://127.0.0.1:{blocked.getsockname()[1]}
            raftos-test-tool==1 --hash=sha256:{digest}
        """.replace("    ", "")
        monkeypatch.setattr(Project, "_resolve", lambda *_: ["", exported, ""])
        write(
            {"pyproject.toml": HEAD.format("app") + 'dependencies = ["six"]', "poetry.lock": "", "a.py": LIST}
        )
        try:
            ran = cluster.cli("run", "--project", ".", "a.py")
        finally:
            mirror.shutdown()
    assert ran.exit_code == 0, ran.stderr
    assert ran.stdout.replace("_", "-") == "raftos-test-tool\n", ran.stderr


def test_poetry_project_gets_only_its_locked_libraries(cluster, printed):
    text = '[tool.poetry]\npackage-mode = false\ndependencies = { python = "^3.11", packaging = "23.2" }'
    write(
        {
            "pyproject.toml": text,
            "a.py": "import raftos",
            "b.py": "import packaging; print(packaging.__version__)",
        }
    )
    assert "ModuleNotFoundError" in cluster.cli("run", "--project", ".", "a.py").stderr
    shell("uv tool run -q poetry lock")
    write({"requirements.txt": "packaging==24.0"})
    assert printed(". b.py") == "23.2"


def test_requirements_beside_declared_dependencies_are_used(printed):
    write({"pyproject.toml": HEAD.format("app") + 'dependencies = ["six"]', "pdm.lock": ""})
    write({"requirements.txt": "six==1.15.0\nidna==3.4", "a.py": f"{LIST}; print(m.version('six'))"})
    assert printed(". a.py") == "idna six\n1.15.0"


def test_built_project_restarts_without_its_index(printed, tmp_path):
    write_wheel(tmp_path, "raftos_test_tool", "1")
    handler = functools.partial(http.server.SimpleHTTPRequestHandler, directory=tmp_path)
    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), handler) as index:
        threading.Thread(target=index.serve_forever, daemon=True).start()
        settings = f'[tool.uv]\nfind-links = ["http://127.0.0.1:{index.server_port}/"]\n'
        backend = BACKEND.format(["hatchling", "raftos-test-tool==1"], "hatchling.build")
        write({**VERSIONED, "pyproject.toml": HEAD.format("app") + settings + backend})
        try:
            assert printed(". a.py") == "1"
        finally:
            index.shutdown()
    assert printed(". a.py") == "1"


def test_job_records_its_commit(cluster, printed):
    write({"a.sh": "echo $RAFTOS_GIT_COMMIT"})
    shell("git init -q")
    assert printed(". a.sh") == ""
    commit = shell(f"{COMMIT} && git rev-parse HEAD")
    assert printed(". a.sh") == commit
    Path("new").touch()
    assert f"{commit}-dirty" in cluster.cli("task", "show", printed(". a.sh --detach")).stdout
