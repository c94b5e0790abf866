"""After each edit, a job prints what its project's own tool prints, or is rejected."""

import zipfile
from pathlib import Path

import pytest

from tests.jobs.test_repositories import HEAD, UV_BUILD, WORKSPACE, shell, write_wheel
from tests.trees import write

pytestmark = [pytest.mark.timeout(300), pytest.mark.usefixtures("project")]

SIX = "import six; print(six.__version__)"
MAIN = "import rates, six; print(rates.RATE, six.__version__)"
APP = HEAD.format("app") + "dependencies = {}\n"
PDM = "uv tool run -q pdm"
POETRY = "uv tool run -q poetry"
PIP_TOOLS = "uv tool run -q --from pip-tools"
PIP_COMPILE = f"{PIP_TOOLS} pip-compile -q --no-emit-index-url --no-emit-find-links"
PIP_RUN = f"uv venv -q --clear --seed && {PIP_TOOLS} pip-sync -q --python-executable .venv/bin/python && "
TOOLS = {
    "uv": (
        {"pyproject.toml": APP.format(["rates", "SIX"]) + '[tool.uv.sources]\nrates.path = "lib"'},
        "uv lock -q",
        "uv run -q --reinstall-package rates a.py",
    ),
    "uv-pylock": (
        {"requirements.in": "./lib\nSIX"},
        "uv pip compile -q requirements.in -o pylock.toml",
        "uv venv -q --clear && uv pip install -q --reinstall -r pylock.toml && .venv/bin/python a.py",
    ),
    "pip-tools": (
        {"requirements.in": "rates @ file://ROOT/lib\nSIX"},
        f"{PIP_COMPILE} requirements.in",
        f"{PIP_RUN}.venv/bin/python a.py",
    ),
    "pip-tools-pyproject": (
        {
            "pyproject.toml": APP.format(["rates @ file://ROOT/lib", "SIX"])
            + "[tool.setuptools]\npackages = []"
        },
        f"{PIP_COMPILE} pyproject.toml",
        f"{PIP_RUN}.venv/bin/python a.py",
    ),
    "poetry": (
        {
            "pyproject.toml": APP.format(["rates", "SIX"])
            + '[tool.poetry]\npackage-mode = false\ndependencies.rates = { path = "lib", develop = true }'
        },
        f"{POETRY} lock -q",
        f"{POETRY} sync -q && {POETRY} run python a.py",
    ),
    "pdm": (
        {"pyproject.toml": APP.format(["rates @ file:///${PROJECT_ROOT}/lib", "SIX"])},
        f"{PDM} lock -q --update-reuse && {PDM} export -q -f pylock -o pylock.toml",
        f"{PDM} sync -q --reinstall && {PDM} run python a.py",
    ),
}
"""Each tool's files, its command that locks, and its command that runs."""


@pytest.fixture(autouse=True)
def own_environments(monkeypatch, tmp_path):
    monkeypatch.delenv("VIRTUAL_ENV", raising=False)
    monkeypatch.setenv("POETRY_VIRTUALENVS_PATH", str(tmp_path / "environments"))
    monkeypatch.setenv("PDM_CHECK_UPDATE", "false")


@pytest.fixture
def submit(cluster):
    return lambda *options: cluster.cli("run", "--node", "n1", "--project", ".", "a.py", *options)


@pytest.fixture
def printed(submit):
    def run(*options):
        ran = submit(*options)
        assert ran.exit_code == 0, ran.stderr
        return ran.stdout.strip()

    return run


def write_rates(rate):
    write(
        {"lib/pyproject.toml": HEAD.format("rates") + UV_BUILD, "lib/src/rates/__init__.py": f"RATE = {rate}"}
    )


def lock_six(tool, version):
    """Lock an old version, which the project's own files then do not require."""
    files, lock, _ = TOOLS[tool]
    for six in (f"six=={version}", "six"):
        write(
            {
                name: text.replace("SIX", six).replace("ROOT/", f"{Path.cwd()}/")
                for name, text in files.items()
            }
        )
        shell(lock)


@pytest.mark.parametrize("tool", TOOLS)
def test_job_prints_what_the_tool_prints_after_each_edit(printed, tool):
    _, _, run = TOOLS[tool]
    write({"a.py": MAIN})
    write_rates(1)
    lock_six(tool, "1.15.0")
    assert printed() == shell(run) == "1 1.15.0"
    write_rates(22)
    assert printed() == shell(run) == "22 1.15.0"
    lock_six(tool, "1.16.0")
    assert printed() == shell(run) == "22 1.16.0"


def test_pdm_lock_is_rejected_until_its_export_is_current(submit, printed):
    write({"a.py": SIX})
    for version in ("1.15.0", "1.16.0"):
        write({"pyproject.toml": APP.format([f"six=={version}"])})
        shell(f"{PDM} lock -q")
        ran = submit()
        assert ran.exit_code == 2, ran.stderr
        shell(f"uv tool run -q {ran.stderr.split('`')[1]}")
        assert printed() == version


@pytest.mark.parametrize(
    "line",
    [
        "rates @ file:///${PROJECT_ROOT}/lib",
        "rates @ file:./lib",
        "-e file:///${PROJECT_ROOT}/lib#egg=rates",
        "lib/",
    ],
)
def test_local_package_is_never_cached(printed, line):
    write({"requirements.txt": line, "a.py": "import rates; print(rates.RATE)"})
    for rate in (1, 2):
        write_rates(rate)
        assert printed() == str(rate)


def test_editable_package_of_another_platform_is_not_installed(printed):
    write_rates(1)
    sources = '[tool.uv.sources]\nrates = { path = "lib", editable = true }'
    write({"pyproject.toml": APP.format(['rates; os_name == "nt"']) + sources})
    write({"a.py": "import importlib.util; print(importlib.util.find_spec('rates'))"})
    assert printed() == "None"


@pytest.mark.parametrize(
    "files",
    [
        {"requirements.txt": "-r pins"},
        {"requirements.txt": "six\n-c pins"},
        {
            "pyproject.toml": HEAD.format("app")
            + 'dynamic = ["dependencies"]\n[tool.setuptools]\ndynamic.dependencies.file = "pins"'
        },
    ],
    ids=["include", "constraint", "dynamic"],
)
def test_edit_of_a_file_with_any_name_takes_effect(printed, files):
    for version in ("1.15.0", "1.16.0"):
        write({**files, "pins": f"six=={version}", "a.py": SIX})
        assert printed() == version


@pytest.mark.parametrize(
    "files",
    [
        {"requirements.txt": "--no-index\n--find-links ./wheels\nraftos-test-tool"},
        {"requirements.txt": "-r sub/base.txt", "sub/base.txt": "-f ../wheels\nraftos-test-tool"},
        {"pyproject.toml": APP.format(["raftos-test-tool"]) + '[tool.uv]\nfind-links = ["wheels"]'},
    ],
    ids=["requirements", "included", "pyproject"],
)
def test_rebuilt_wheel_of_the_same_version_is_installed(printed, files):
    write({**files, "a.py": "import tool"})
    for number in (1, 2):
        write_wheel(Path("wheels"), "raftos_test_tool", "1")
        with zipfile.ZipFile(next(Path("wheels").iterdir()), "a") as wheel:
            wheel.writestr("tool.py", f"print({number})")
        assert printed() == str(number)


def test_unpinned_version_outlasts_an_edit_and_a_new_release(printed, tmp_path):
    version = "import importlib.metadata as m; print(m.version('raftos-test-tool'))"
    write({"requirements.txt": f"--no-index\n-f {tmp_path}/index\nraftos-test-tool"})
    for release in ("1", "2"):
        write_wheel(tmp_path / "index", "raftos_test_tool", release)
        write({"a.py": f"{version}  # {release}"})
        assert printed() == "1"


@pytest.mark.parametrize("directory", [".", "apps/web"])
def test_git_ignored_lock_is_used_unless_it_is_excluded(printed, monkeypatch, directory):
    manifest = Path(directory, "pyproject.toml").as_posix()
    write({**(WORKSPACE if directory != "." else {}), ".gitignore": "uv.lock", f"{directory}/a.py": SIX})
    for six in ("six==1.15.0", "six"):
        write({manifest: HEAD.format("web") + f"dependencies = {[six]}"})
        shell("git init -q && uv lock -q")
    monkeypatch.chdir(directory)
    assert printed() == "1.15.0"
    assert printed("--exclude", "uv.lock") != "1.15.0"


def test_pins_hold_if_another_tool_names_their_file(printed):
    manifest = APP.format(["six"]) + '[tool.ruff]\nexclude = ["requirements.txt"]'
    write({"pyproject.toml": manifest, "requirements.txt": "six==1.15.0", "a.py": SIX})
    assert printed() == "1.15.0"


@pytest.mark.parametrize(
    "tables",
    [
        '[tool.uv]\ndev-dependencies = ["iniconfig"]',
        '[dependency-groups]\ntest = ["iniconfig"]\n[tool.uv]\ndefault-groups = ["test"]',
        '[dependency-groups]\ntest = ["iniconfig"]\n[tool.uv]\ndefault-groups = "all"',
    ],
    ids=["legacy", "named", "all"],
)
def test_default_groups_are_installed_beside_requirements(printed, tables):
    write({"pyproject.toml": APP.format(["six"]) + tables, "requirements.txt": "six==1.15.0"})
    write({"a.py": f"import iniconfig; {SIX}"})
    assert printed() == "1.15.0"


def test_package_of_an_explicit_index_never_comes_from_another(submit, printed, tmp_path):
    folder = tmp_path / "own" / "six"
    write_wheel(folder, "six", "1.15.0")
    [wheel] = folder.iterdir()
    with zipfile.ZipFile(wheel, "a") as archive:
        archive.writestr("six.py", "__version__ = 'own'")
    (folder / "index.html").write_text(f'<a href="{wheel.name}">{wheel.name}</a>')
    index = f'[[tool.uv.index]]\nname = "own"\nurl = "{folder.parent.as_uri()}"\nexplicit = true'
    manifest = APP.format(["six"]) + f'[tool.uv.sources]\nsix.index = "own"\n{index}'
    write({"pyproject.toml": manifest, "requirements.txt": "six==1.15.0", "a.py": SIX})
    ran = submit()
    assert ran.exit_code == 2, ran.stdout
    shell(f"{ran.stderr.split('`')[1]} -q --no-sync")
    assert printed() == "own"


def test_requirements_that_contradict_the_project_are_rejected(submit):
    write({"pyproject.toml": APP.format(["six>1.15.0"]), "requirements.txt": "six==1.15.0", "a.py": SIX})
    assert submit().exit_code == 2


def test_pin_that_an_extra_index_shadows_runs_after_the_step_in_the_error(submit, printed, tmp_path):
    for index, version in (("extra", "1"), ("main", "2")):
        folder = tmp_path / index / "raftos-test-tool"
        write_wheel(folder, "raftos_test_tool", version)
        [wheel] = folder.iterdir()
        (folder / "index.html").write_text(f'<a href="{wheel.name}">{wheel.name}</a>')
    indexes = f"--index-url {(tmp_path / 'main').as_uri()}\n--extra-index-url {(tmp_path / 'extra').as_uri()}"
    write({"requirements.txt": f"{indexes}\nraftos-test-tool==2"})
    write({"a.py": "import importlib.metadata as m; print(m.version('raftos-test-tool'))"})
    ran = submit()
    assert ran.exit_code == 2
    assert "uv.toml" in ran.stderr
    write({"uv.toml": ran.stderr.partition("uv.toml")[0].split("`")[-2]})
    assert printed() == "2"


def test_local_package_outside_the_project_is_rejected(submit, monkeypatch):
    write_rates(1)
    write({"app/requirements.txt": f"rates @ {Path('lib').absolute().as_uri()}", "app/a.py": ""})
    monkeypatch.chdir("app")
    ran = submit()
    assert ran.exit_code == 2
    assert str(Path("../lib").resolve()) in ran.stderr
