"""Which files of a project are sent, and the warnings about inputs and environments."""

import json
import subprocess
from itertools import product
from pathlib import Path

import pytest
from packaging.specifiers import SpecifierSet

from raftos.client.flows.definition import plan_flow
from raftos.client.flows.records import DriverSecrets, RunRecord, has_steps, step_records
from raftos.client.jobs import tree
from raftos.client.jobs.package import Package
from raftos.client.jobs.project import Selection
from raftos.client.jobs.script import read_script
from raftos.errors import InvalidInput, RaftosError, TooLarge
from raftos.launcher.environment import satisfies
from raftos.state.domains.tasks.spec import Spec
from tests.trees import write

pytestmark = pytest.mark.usefixtures("project")

JUNK = dict.fromkeys(["env/pyvenv.cfg", "env/lib/x.py", "pkg/__pycache__/a.pyc", ".cache/CACHEDIR.TAG"], "")


def git(*arguments):
    subprocess.run(["git", *arguments], check=True, capture_output=True)


def manifest_of(package):
    return json.loads(package.contents[package.sha256])


def sent(**options):
    package = Package(None, module="pkg", project=".", **options)
    table = json.loads(package.contents[manifest_of(package)["project"]])
    return {*table["files"], *(f"{name} -> {target}" for name, target in table["links"].items())}


def test_repository_is_sent_as_git_sees_it():
    write({**JUNK, ".gitignore": ".env\n*.log", ".env": "secret", "kept.log": "", "gone": "", "new é": ""})
    write({"sub/.gitignore": "key", "sub/key": "secret", "sub/a": ""})
    Path("link").symlink_to(".env")
    git("init")
    git("init", "sub")
    git("add", "--force", "kept.log", "gone")
    Path("gone").unlink()
    assert sent() == {".gitignore", "kept.log", "new é", "link -> .env", "sub/.gitignore", "sub/a"}
    assert b"secret" not in map(read, Package(None, module="pkg", project=".").contents.values())
    assert sent(exclude=["sub/", ".*", "/link"]) == {"kept.log", "new é"}


@pytest.mark.parametrize("how", ["link", "hook"])
def test_ignore_rules_of_the_enclosing_repository_apply(monkeypatch, how):
    write({"repo/.gitignore": "*.pem", "repo/app/key.pem": "secret", "repo/app/a.py": ""})
    git("init", "repo")
    Path("link").symlink_to("repo/app")
    if how == "hook":  # Git sets this for the programs that it starts.
        monkeypatch.setenv("GIT_DIR", str(Path("repo/.git").absolute()))
    package = Package(None, module="a", project="link" if how == "link" else "repo/app")
    assert {*package.project_files} == {"a.py"}


def read(content):
    return content.read_bytes() if isinstance(content, Path) else content


def test_without_a_repository_only_environments_and_caches_are_left_out():
    write({**JUNK, "node_modules/x": "", "pkg/a.py": ""})
    assert sent() == {"pkg/a.py"}


def test_nothing_is_sent_if_git_fails():
    write({".git": "gitdir: /missing", ".env": ""})
    with pytest.raises(InvalidInput, match="git cannot list"):
        sent()


@pytest.mark.parametrize(("limit", "first"), [("MAX_FILES", "many/"), ("MAX_BYTES", "large/")])
def test_project_over_a_limit_names_its_largest_directories(monkeypatch, limit, first):
    write({"many/a": "", "many/b/c": "", "large/a": "xxx"})
    monkeypatch.setattr(tree, limit, 2)
    with pytest.raises(TooLarge, match=f"parts are {first}"):
        sent()


@pytest.mark.parametrize("script", ["app/src/job.py", "src/job.py"])
def test_paths_are_relative_to_the_project(script):
    write({"app/src/job.py": "", "app/data/a": "", "../d.csv": ""})
    args = ["app/data/a", "data/a", "app", "--data=../d.csv", "--url=http://a/b"]
    package = Package(script, args, ["../d.csv"], project="app")
    assert package.command == ["python3", "./src/job.py", "data/a", "data/a", "app", "--data=d.csv", args[-1]]


def test_script_keeps_its_place_when_started_from_a_subdirectory():
    write({"scripts/go.py": ""})
    assert Package("go.py", project="..", directory=Path("scripts")).command == ["python3", "./scripts/go.py"]


def test_selection_needs_a_project_and_lists_of_names():
    with pytest.raises(InvalidInput, match="--project"):
        Package(None, module="a", selection=Selection(extras=["a"]))
    for wrong in (Selection(extras="fast"), Selection(groups=["a]\n-e b"]), Selection(package=1)):
        with pytest.raises(InvalidInput, match="names"):
            Package(None, module="a", project=".", selection=wrong)


def test_commit_without_changes_keeps_steps_reusable_and_services_unchanged():
    write({"a.sh": "", "flow.toml": 'project = "."\n[steps.a]\nscript = "a.sh"'})
    git("init")
    found = []
    for _ in range(2):
        git("-c", "user.name=a", "-c", "user.email=a@example.org", "commit", "--allow-empty", "-m", "a")
        step = plan_flow(Path("flow.toml"), "/.jobs/a/staged")[0].steps[0]
        spec = Package("a.sh", project=".").spec("/.jobs/a/staged", Spec(()))
        found.append((step.arguments["env"]["RAFTOS_GIT_COMMIT"], step.digest, spec))
    assert [old == new for old, new in zip(*found, strict=True)] == [False, True, True]


def test_record_cannot_choose_a_drivers_variables():
    write({"flow.toml": 'steps.a = { command = "true", secrets = ["key=KEY"] }'})
    manifest = plan_flow(Path("flow.toml"), "/.jobs/a/staged")[0]
    for variable, is_valid in (("FLOW_SECRET_0", True), ("PYTHONPATH", False)):
        record = RunRecord(
            "a", "0" * 64, 0, step_records(manifest), driver=DriverSecrets({variable: "key"}, {})
        )
        assert has_steps(record, manifest) == is_valid


def test_inputs_draw_warnings_and_can_be_excluded(caplog):
    write({"job.py": "", ".git/HEAD": "", ".env": "", "requirements.txt": "six", "env/a": ""})
    Package("job.py", inputs=["."], exclude=[".git", ".env"])
    assert "requirements.txt are not installed" in caplog.text
    caplog.clear()
    Path("env/lib64").symlink_to(".")
    package = Package("job.py", inputs=[".", ".env"], exclude=[".git", "/env/", "*.txt"])
    assert {*package.sources} == {".env"}
    assert caplog.text == ""


def test_rerunning_some_items_can_send_only_their_files(caplog):
    write({"job.sh": "", **{f"in/{number}": "" for number in range(30)}})
    assert {*Package("job.sh", inputs=["{}"], items=["in/1", "in/2"]).sources} == {"in/1", "in/2"}
    assert not caplog.text
    Package("job.sh", inputs=["in"], items=["in/1", "in/2"])
    assert "28 files" in caplog.text
    assert "--input '{}'" in caplog.text


@pytest.mark.parametrize("name", ["Pipfile", "setup.py", ".python-version"])
def test_dependencies_that_are_not_installed_draw_a_warning(caplog, name):
    write({name: ""})
    sent()
    assert f"{name} is not used" in caplog.text


@pytest.mark.parametrize(("name", "text"), [("a.pl", ""), ("a.ipynb", "{}")])
def test_script_that_would_run_wrongly_is_rejected(name, text):
    write({name: text})
    with pytest.raises(InvalidInput, match=name):
        read_script(Path(name))


@pytest.mark.parametrize(
    ("options", "block"),
    [
        ("--env-file .env", ""),
        ("--with-requirements r.txt", ""),
        ("--python /opt/python", ""),
        ("--with six", "# /// script\n# [tool.a]\n# ///\n"),
    ],
)
def test_option_of_uv_run_that_cannot_be_applied_is_rejected(options, block):
    write({"a.py": f"#!/usr/bin/env -S uv run {options}\n{block}"})
    with pytest.raises(InvalidInput, match="/// script"):
        read_script(Path("a.py"))


def test_library_in_the_first_line_needs_uv(monkeypatch):
    monkeypatch.setattr("raftos.client.jobs.script.find_uv", lambda: None)
    monkeypatch.setattr("raftos.client.jobs.resolver.find_uv", lambda: None)
    write({"a.py": "#!/usr/bin/env -S uv run --with six\n"})
    with pytest.raises(RaftosError, match="uv"):
        read_script(Path("a.py"))


def test_option_of_uv_run_that_installs_nothing_is_accepted():
    write({"a.py": "#!/usr/bin/env -S uv run --no-sync --quiet\n"})
    assert read_script(Path("a.py"))[1:4] == (["python3"], True, {})


def test_options_of_uv_run_that_cannot_be_parsed_are_rejected():
    write({"a.py": "#!/usr/bin/env -S uv run --with 'six\n"})
    with pytest.raises(InvalidInput, match="#!"):
        read_script(Path("a.py"))


def test_block_may_have_its_end_marker_in_a_string():
    write({"a.py": '# /// script\n# requires-python = ">=3.9"\n# [tool.a]\n# b = """\n# ///\n# """\n# ///\n'})
    assert read_script(Path("a.py")).environment == {}


@pytest.mark.parametrize("operator", ["==", "!=", ">=", "<=", ">", "<"])
def test_launcher_compares_python_versions_as_pip_does(operator):
    bounds = ["3", "3.11", "3.11.2", "3.12", *(["3.11.*", "3.*"] if operator in {"==", "!="} else [])]
    for bound, version in product(bounds, [(3, 11, 0), (3, 11, 2), (3, 11, 10), (3, 12, 0), (3, 13, 1)]):
        wanted = f"{operator}{bound}, <3.13"
        assert satisfies(version, wanted) == (".".join(map(str, version)) in SpecifierSet(wanted))


@pytest.mark.parametrize("name", ["pyproject.toml", "requirements.txt", "uv.lock"])
def test_dependencies_of_an_enclosing_project_draw_a_warning(caplog, monkeypatch, name):
    write({name: "", "scripts/a.py": ""})
    monkeypatch.chdir("scripts")
    Package("a.py", project=".")
    assert f"{name} is not used; to use it, give --project" in caplog.text
