"""The nightly runner's table, its choice of parts, and its verdicts."""

import subprocess

import pytest

from tests import nightly
from tests.nightly import PARTS, ROOT, Part

PASSES, FAILS = ("platform",), ("no_such_module",)


def use_parts(monkeypatch, **parts):
    table = {
        name: Part(**{"about": "", "duration_s": 1, "covers": (), **keys}) for name, keys in parts.items()
    }
    monkeypatch.setattr(nightly, "PARTS", table)


def test_every_source_file_is_covered():
    covered = {ROOT / path for part in PARTS.values() for path in part.covers}
    files = [file for top in ("raftos", "cli", "deploy") for file in (ROOT / top).rglob("*.py")]
    assert files
    assert [file for file in files if covered.isdisjoint((file, *file.parents))] == []


def test_every_part_names_existing_paths():
    for name, part in PARTS.items():
        assert part.covers, name
        assert [path for path in (*part.covers, *part.paths) if not (ROOT / path).exists()] == [], name


@pytest.mark.parametrize(
    ("file", "parts"),
    [
        ("tests/damage/test_member.py", {"damage"}),
        ("tests/damage/test_chunks.py", {"chunks"}),
        ("tests/cluster/cli/test_dev.py", {"daemons"}),
        ("deploy/systemd/raftos.service", {"deploy", "systemd"}),
        ("LICENSE", set()),
    ],
)
def test_file_selects_its_parts(file, parts):
    assert nightly.parts_for(file) == parts


def test_commits_select_parts_by_relevance(tmp_path, monkeypatch, capsys):
    git = ["git", "-C", tmp_path, "-c", "user.name=test", "-c", "user.email=test@example.com"]
    subprocess.run([*git, "init", "-q"], check=True)
    for name in ("old", "shared", "own"):
        (tmp_path / name).touch()
        subprocess.run([*git, "add", name], check=True)
        subprocess.run([*git, "commit", "-qm", name], check=True)
    monkeypatch.setattr(nightly, "ROOT", tmp_path)
    use_parts(monkeypatch, a={"covers": ["old"]}, b={"covers": ["shared"]}, c={"covers": ["shared", "own"]})
    assert nightly.main(["--commits", "HEAD~2..", "--list"]) == 0
    assert [line.split()[0] for line in capsys.readouterr().out.splitlines()] == ["c", "b"]
    with pytest.raises(SystemExit, match="unknown"):
        nightly.main(["--commits", "unknown..HEAD"])


def test_parts_that_do_not_fit_are_listed(monkeypatch, capsys):
    use_parts(monkeypatch, long={"duration_s": 900, "modules": [FAILS]}, short={"modules": [PASSES]})
    assert nightly.main(["--within", "600"]) == 0
    printed = capsys.readouterr().out
    assert "short: green" in printed
    assert "not run, for lack of time: long\n" in printed


@pytest.mark.parametrize(
    ("modules", "seconds", "verdict"),
    [
        ([FAILS, PASSES], "inf", "RED"),
        ([], "inf", "incomplete"),
        ([PASSES], "0", "incomplete"),
        ([("timeit", "import time; time.sleep(50)")], "0.3", "incomplete"),
    ],
)
def test_part_that_did_not_pass_fails_the_run(monkeypatch, capsys, modules, seconds, verdict):
    use_parts(monkeypatch, part={"modules": modules})
    assert nightly.main(["--seconds", seconds]) == 1
    assert f"part: {verdict} after" in capsys.readouterr().out


def test_part_whose_tests_all_skip_is_incomplete(tmp_path, monkeypatch, capsys):
    (tmp_path / "test_skips.py").write_text("import pytest\ndef test_skips(): pytest.skip()\n")
    use_parts(monkeypatch, part={"modules": [("pytest", "-p", "tests.conftest", str(tmp_path))]})
    assert nightly.main([]) == 1
    assert "part: incomplete after" in capsys.readouterr().out
