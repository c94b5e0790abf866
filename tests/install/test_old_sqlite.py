"""A host whose SQLite is as old as RHEL 9's: the error, and the manual's remedy."""

import re
import shutil
import sys

import pytest

from raftos.state.storage import FILE_NAME
from tests.install.conda import shell
from tests.install.conftest import ROOT

RAFTOS = f"{sys.executable} -c 'from raftos_cli.entry import main; raise SystemExit(main())'"
pytestmark = [
    pytest.mark.nightly,
    pytest.mark.timeout(600),
    pytest.mark.skipif(not shutil.which("micromamba"), reason="needs micromamba"),
]


@pytest.fixture(scope="module")
def old_library(tmp_path_factory):
    """The variables that make SQLite 3.34 the system's library."""
    made = tmp_path_factory.mktemp("sqlite")
    # A Python built for a newer SQLite needs two more symbols to load. raftos calls neither.
    script = """
        micromamba create --yes --quiet --no-deps --prefix ./env --channel conda-forge sqlite=3.34
        cp env/lib/libsqlite3.so.0 .
        echo 'void sqlite3_serialize() {} void sqlite3_deserialize() {}' | gcc -shared -o symbols.so -xc -
    """
    shell(script, made)
    return {"LD_LIBRARY_PATH": made, "LD_PRELOAD": made / "symbols.so"}


@pytest.mark.parametrize(
    "command",
    [
        "init",
        "dev start --nodes 1",
        "start --seeds 127.0.0.1 --secret-file secret",
        "snapshot inspect secret",
    ],
)
def test_error_names_the_version_and_the_remedy(old_library, tmp_path, command):
    script = f"umask 077; printf %064d 7 >secret; ! timeout 60 {RAFTOS} {command} 2>&1"
    said = " ".join(shell(script, tmp_path, RAFTOS_HOME=tmp_path / "home", **old_library).split())
    assert re.search(r"SQLite 3\.34.* older than 3\.37.*micromamba create", said), said
    if not command.startswith("dev"):  # It writes a configuration, and then its member fails.
        assert not list(tmp_path.rglob("member.json"))
    assert not list(tmp_path.rglob(FILE_NAME))


def test_manuals_remedy_starts_a_member_and_an_agent_needs_none(old_library, clone, tmp_path):
    manual = (ROOT / "docs/operations/install.md").read_text()
    [steps] = re.findall(r"```sh\n(micromamba .*?)```", manual, re.DOTALL)
    shell(steps.replace("/opt/raftos", f"{tmp_path}/opt"), clone)
    script = f"""
        PATH={tmp_path}/opt/bin:$PATH
        trap 'raftos dev stop' EXIT
        raftos dev start --nodes 1 --detach
        raftos chat create general; raftos chat send general needle
        {RAFTOS} dev add --agent
        {RAFTOS} task submit --node n2 --wait -- echo ran on the agent
        echo found: $({RAFTOS} chat search needle)
    """
    said = shell(script, tmp_path, RAFTOS_HOME=tmp_path / "home", **old_library)
    assert "ran on the agent" in said
    assert re.search("found: .*needle", said)
