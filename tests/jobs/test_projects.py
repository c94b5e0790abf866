"""Jobs get the libraries and the Python that they ask for."""

import subprocess
import sys
from pathlib import Path

import pytest

from tests.trees import write

pytestmark = [pytest.mark.timeout(300), pytest.mark.usefixtures("project")]

PYPROJECT = """
[project]
name = "app"
version = "1"
requires-python = ">=3.11"
dependencies = ["six==1.15.0"]
scripts = { app = "app:main" }
[build-system]
requires = ["uv_build"]
build-backend = "uv_build"
"""
MAIN = "import six\ndef main(): print(six.__version__, {})"
VERSION = "import six; print(six.__version__)"


def test_package_is_installed_from_each_jobs_own_tree(cluster):
    write({"pyproject.toml": PYPROJECT, "src/app/__init__.py": MAIN.format(1), "job.sh": "app"})
    ran = cluster.cli("run", "--project", ".", "job.sh", "--node", "n1")
    assert ran.stdout == "1.15.0 1\n", ran.stderr
    assert not Path("uv.lock").exists(), ran.stderr
    subprocess.run(["uv", "lock", "--quiet"], check=True)
    write({"src/app/__init__.py": MAIN.format(2), "src/app/__main__.py": "import app; app.main()"})
    ran = cluster.cli("run", "--project", ".", "-m", "app", "--node", "n1", "--access", "none")
    assert ran.stdout == "1.15.0 2\n", ran.stderr
    assert "arning" not in ran.stderr, ran.stderr

    write({"pyproject.toml": PYPROJECT.replace("1.15.0", "1.16.0")})
    ran = cluster.cli("run", "--project", ".", "-m", "app", "--count", "3")
    assert ran.exit_code == 2, ran.stderr
    assert "needs to be updated" in ran.stderr, ran.stderr


def test_requirements_are_installed_and_follow_their_includes(cluster):
    script = f"#!/usr/bin/python3\n{VERSION}"
    for version in ("1.14.0", "1.15.0"):
        write({"p/requirements.txt": "-r base.txt\r\n", "p/base.txt": f"six=={version}", "p/a.py": script})
        ran = cluster.cli("run", "--project", "p", "p/a.py")
        assert ran.stdout == f"{version}\n", ran.stderr


@pytest.mark.parametrize("line", ["-e ./lib", "./lib"])
def test_requirements_may_name_a_package_in_the_project(cluster, line):
    write(
        {"requirements.txt": line, "lib/pyproject.toml": PYPROJECT, "lib/src/app/__init__.py": MAIN.format(3)}
    )
    write({"job.sh": "app"})
    ran = cluster.cli("run", "--project", ".", "job.sh")
    assert ran.stdout == "1.15.0 3\n", ran.stderr


def test_requirements_are_installed_for_the_python_version_file(cluster):
    write(
        {"requirements.txt": "six==1.15.0", ".python-version": f"3.{sys.version_info.minor}", "a.py": VERSION}
    )
    ran = cluster.cli("run", "--project", ".", "a.py")
    assert ran.stdout == "1.15.0\n", ran.stderr


def test_script_without_dependencies_uses_the_nodes_python_if_it_fits(cluster):
    write({"a.py": '# /// script\n# requires-python = ">=3.11.1"\n# ///\nimport msgspec; print("found")'})
    ran = cluster.cli("run", "a.py")
    assert ran.stdout == "found\n", ran.stderr


def test_options_of_uv_run_are_applied(cluster):
    write({"a.py": f"#!/usr/bin/env -S uv run -q --with 'six>1.13,<1.15,idna'\nimport idna; {VERSION}"})
    ran = cluster.cli("run", "a.py")
    assert ran.stdout == "1.14.0\n", ran.stderr


@pytest.mark.parametrize(
    "files",
    [
        {"a.py": '# /// script\n# requires-python = ">=3.99"\n# ///\n'},
        {"a.py": "#!/usr/bin/env -S uv run --python 3.99\n"},
        {"a.py": "", "pyproject.toml": PYPROJECT.replace("3.11", "3.99")},
        {"a.py": "", "requirements.txt": "six", ".python-version": "3.99"},
    ],
)
def test_unsatisfiable_python_fails_before_submitting(cluster, files):
    write(files)
    ran = cluster.cli("run", "a.py", "--project", ".")
    assert ran.exit_code == 2, ran.stderr
    assert "3.99" in ran.stderr, ran.stderr
    assert "Submitted" not in ran.stderr, ran.stderr
