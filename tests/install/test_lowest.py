"""raftos works on the lowest declared version of each dependency."""

import sys

import pytest

from tests.install.conda import shell

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(1200)]

TEST_TOOLS = "aiohttp botocore fsspec hypothesis pyte pytest pytest-timeout pytest-xdist pyyaml"
PYTEST = "-m pytest -q -p tests.install.old_click"


@pytest.fixture(scope="module")
def install(clone, tmp_path_factory):
    """Creates an environment with the lowest versions that a requirement allows, and returns its Python."""
    tools = tmp_path_factory.mktemp("uv")
    shell(f"{sys.executable} -m venv . && bin/pip install --quiet uv", tools)

    def installed(arguments=""):
        environment = tmp_path_factory.mktemp("lowest")
        script = f"""
            $uv venv --python {sys.executable} {environment}
            $uv pip install --resolution lowest-direct -r pyproject.toml -e . {arguments}
            $uv pip freeze --exclude-editable > {environment}/lowest.txt
            $uv pip install -c {environment}/lowest.txt {TEST_TOOLS}
        """
        shell(script, clone, uv=tools / "bin/uv", VIRTUAL_ENV=environment)
        return environment / "bin/python"

    return installed


@pytest.mark.parametrize("requirement", ["", "'click>=8.2.1'", "'click>=8.3'"])
def test_readme_example(install, clone, requirement):
    """Without the extras, which need later versions of some libraries."""
    test = "tests/docs/test_docs.py::test_console_examples_match_real_output[README.md]"
    assert "1 passed" in shell(f"{install(requirement)} {PYTEST} -n 1 '{test}'", clone)


def test_python_examples(install, clone):
    test = "tests/docs/test_docs.py::test_every_python_block_of_the_user_documentation_runs"
    assert "1 passed" in shell(f"{install()} {PYTEST} -n 1 {test}", clone)


def test_cli(install, clone):
    tests = "-n 2 --dist loadfile -m 'not nightly' tests/unit/cli tests/cluster/cli"
    assert " passed" in shell(f"{install('--all-extras')} {PYTEST} {tests}", clone)
