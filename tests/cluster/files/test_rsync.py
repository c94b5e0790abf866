"""`fs sync` compared with rsync."""

import shutil
import sys
from pathlib import Path

import pytest

from raftos.client.files.excludes import Excludes
from raftos.client.files.trees import scan_local
from tests.deploy.tools import output, program
from tests.trees import write
from tools.markdown import ROOT

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(240)]

PATTERNS = r"""
*.o /*.o b b/ /b a/b /a/b/ a/* /a/*.o a/** a/*** **/b /**/b a/**/x.o a**o ?.o [ab] [!a] [^a-b].o
*[[:digit:]]* r\[1] r[1] r[[]1[]] * */ .* / a?b [+-] b/*** [[:punct:]]*
"""


def test_checkout_with_a_virtual_environment_survives_a_round_trip(node, tmp_path):
    source = shutil.copytree(ROOT / "raftos", tmp_path / "source")
    (source / "empty").mkdir(0o750)
    (source / "latest").symlink_to("agent/")
    (source / "broken").symlink_to("missing")
    git = (program("git", "git"), "-C", source, "-c", "user.name=ann", "-c", "user.email=ann@example.com")
    for arguments in (("init", "-q"), ("add", "."), ("commit", "-qm", "first")):
        output(*git, *arguments)
    output(sys.executable, "-m", "venv", source / ".venv")
    for arguments in ((str(source), "/source"), ("--down", "/source", f"{tmp_path}/back")):
        assert node.cli("fs", "sync", "--links", *arguments).exit_code == 0
    rsync = program("rsync", "rsync")
    assert output(rsync, "-rlptn", "--checksum", "--delete", "-i", f"{source}/", f"{tmp_path}/back/") == ""


@pytest.mark.parametrize("pattern", [*PATTERNS.split(), "- *.o", "+ *.o"])
def test_exclude_matches_rsync(tmp_path, monkeypatch, pattern):
    monkeypatch.chdir(tmp_path)
    compare_with_rsync([pattern])


@pytest.mark.parametrize("pattern", [*PATTERNS.split(), "/a/***", "*/***", "/***"])
def test_include_matches_rsync(tmp_path, monkeypatch, pattern):
    monkeypatch.chdir(tmp_path)
    compare_with_rsync([f"+ {pattern}", "*"])
    compare_with_rsync([f"+ {pattern}", "+ */", "*"])


def compare_with_rsync(patterns):
    write(dict.fromkeys(["x.o", "b", "a/x.o", "a/b/x.o", "c/a/b", "r[1]", "r1", ".git/x", "-"], ""))
    options = [f"--exclude={each}" for each in patterns]
    listed = output(program("rsync", "rsync"), "-rn", "--out-format=/%f", *options, "./", "copy")
    expected = {line for line in listed.splitlines() if line.startswith("/")} - {"/."}
    assert scan_local(Path(), Excludes(patterns), follow=True).nodes.keys() - {""} == expected
