"""The nightly runner's choice of parts, and its verdicts."""

import os
import re
import signal
import subprocess
import sys
import threading
from pathlib import Path

import pytest

from tests import nightly, nightly_results, selection
from tests.selection import Part
from tests.waiting import wait_until

PASSES, FAILS = ("platform",), ("no_such_module",)


@pytest.fixture(autouse=True)
def results_file(tmp_path, monkeypatch):
    monkeypatch.setattr(nightly_results, "RESULTS_FILE", tmp_path / "results")
    return tmp_path / "results"


def verdicts(printed):
    """Return the table's rows, without commits and durations."""
    rows = printed.partition("SECONDS\n")[2]
    return re.findall(r"^(\w+) +(green|RED|incomplete|not run)", rows, re.MULTILINE)


def use_parts(monkeypatch, **parts):
    table = {name: Part(**{"about": "", "duration_s": 1, **keys}) for name, keys in parts.items()}
    monkeypatch.setattr(nightly, "PARTS", table)
    monkeypatch.setattr(selection, "PARTS", table)


def test_commits_select_parts_by_relevance(tmp_path, monkeypatch, capsys):
    git = ["git", "-C", tmp_path, "-c", "user.name=test", "-c", "user.email=test@example.com"]
    subprocess.run([*git, "init", "-q"], check=True)
    for name in ("old", "shared", "own"):
        (tmp_path / name).touch()
        subprocess.run([*git, "add", name], check=True)
        subprocess.run([*git, "commit", "-qm", name], check=True)
    monkeypatch.setattr(selection, "ROOT", tmp_path)
    use_parts(monkeypatch, a={"covers": ["old"]}, b={"covers": ["shared"]}, c={"covers": ["shared", "own"]})
    assert nightly.main(["--commits", "HEAD~2..", "--list"]) == 0
    assert [line.split()[0] for line in capsys.readouterr().out.splitlines()] == ["c", "b"]
    (tmp_path / "old").write_text("edited")
    monkeypatch.setattr(selection, "select_fast_tests", sorted)
    assert nightly.main(["--commits", "HEAD~1..", "--changed", "--list"]) == 0
    assert [line.split()[0] for line in capsys.readouterr().out.splitlines()] == ["fast", "a", "c"]
    with pytest.raises(SystemExit, match="unknown"):
        nightly.main(["--commits", "unknown..HEAD"])


def test_required_parts_run_when_no_time_is_left(monkeypatch, capsys):
    use_parts(monkeypatch, other={"modules": [FAILS]}, a={"modules": [PASSES]}, b={"modules": [PASSES]})
    assert nightly.main(["--within", "-5", "--require", "a", "--require", "b"]) == 0
    assert "not run, for lack of time: other\n" in capsys.readouterr().out


def test_only_green_parts_are_recorded(tmp_path, monkeypatch):
    red, green = (f'[{name}]\nabout = ""\nduration_s = 900  # estimate\n' for name in ("red", "green"))
    (file := tmp_path / "nightly.toml").write_text(green + red)
    monkeypatch.setattr(nightly, "PARTS_FILE", file)
    use_parts(monkeypatch, red={"modules": [FAILS]}, green={"modules": [PASSES]})
    assert nightly.main(["--record"]) == 1
    assert re.fullmatch(r'\[green\]\nabout = ""\nduration_s = \d+\n' + re.escape(red), file.read_text())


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


@pytest.mark.slow
def test_part_whose_tests_all_skip_is_incomplete(tmp_path, monkeypatch, capsys):
    (tmp_path / "test_skips.py").write_text("import pytest\ndef test_skips(): pytest.skip()\n")
    use_parts(monkeypatch, part={"modules": [("pytest", "-p", "tests.conftest", str(tmp_path))]})
    assert nightly.main([]) == 1
    assert "part: incomplete after" in capsys.readouterr().out


def test_gate_fails_with_any_of_its_parts(monkeypatch, capsys):
    use_parts(
        monkeypatch,
        first={"gate": True, "modules": [FAILS]},
        other={"modules": [PASSES]},
        last={"gate": True, "modules": [PASSES]},
    )
    assert nightly.main(["--gate"]) == 1
    assert re.findall(r"(\w+: \w+) after", capsys.readouterr().out) == ["first: RED", "last: green"]


def test_concurrent_parts_keep_their_verdicts_and_output(monkeypatch, capsys):
    use_parts(monkeypatch, first={"modules": [FAILS]}, last={"modules": [PASSES]})
    assert nightly.main(["--jobs", "2"]) == 1
    printed = capsys.readouterr().out
    assert verdicts(printed) == [("first", "RED"), ("last", "green")]
    assert "No module named no_such_module" in printed


def test_part_that_needs_the_machine_runs_before_the_concurrent_ones(monkeypatch):
    both_run = threading.Barrier(2, timeout=30)
    ended = []

    def run_part(name, part, *_):
        if not part.alone:
            both_run.wait()
        ended.append(name)
        return nightly.GREEN

    use_parts(monkeypatch, greedy={"alone": True}, a={}, b={})
    monkeypatch.setattr(nightly, "run_part", run_part)
    assert nightly.main(["--jobs", "3"]) == 0
    assert ended[0] == "greedy"


def test_background_part_takes_no_job_and_has_a_low_priority(monkeypatch):
    all_run = threading.Barrier(3, timeout=30)
    niceness = {}

    def run_part(name, *_):
        all_run.wait()
        niceness[name] = int(subprocess.check_output(["nice"]))
        return nightly.GREEN

    own_niceness = os.nice(0)
    use_parts(monkeypatch, simulation={"background": True}, a={}, b={})
    monkeypatch.setattr(nightly, "run_part", run_part)
    assert nightly.main(["--jobs", "2"]) == 0
    assert niceness == {"simulation": nightly.BACKGROUND_NICENESS, "a": own_niceness, "b": own_niceness}
    assert os.nice(0) == own_niceness


@pytest.mark.parametrize("option", ["kills", "--within=60", "--changed", "--commits=HEAD"])
def test_gate_cannot_be_narrowed(option):
    with pytest.raises(SystemExit, match="2"):
        nightly.main(["--gate", option, "--list"])


@pytest.mark.parametrize(("gate", "verdict"), [(True, "incomplete"), (False, "green")])
@pytest.mark.slow
def test_gate_part_may_skip_no_test(tmp_path, monkeypatch, gate, verdict):
    source = "import pytest\ndef test_passes(): pass\ndef test_skips(): pytest.skip()\n"
    (tmp_path / "test_skips.py").write_text(source)
    monkeypatch.setattr(nightly, "TESTS", ("pytest", "-p", "tests.conftest"))
    part = Part("", 1, gate=gate, paths=[str(tmp_path)], workers=0)
    assert nightly.run_part("part", part, 100) == verdict


def test_later_run_skips_the_green_parts(monkeypatch, capsys, results_file):
    use_parts(monkeypatch, good={"modules": [PASSES]}, bad={"modules": [FAILS]})
    assert nightly.main([]) == 1
    assert nightly_results.load(results_file)["good"].commit == nightly_results.current_commit()
    capsys.readouterr()
    with results_file.open("a") as file:
        file.write('\n{"part": "cut')
    use_parts(monkeypatch, good={"modules": [FAILS]}, bad={"modules": [PASSES]})
    assert nightly.main(["--skip-green"]) == 0
    assert verdicts(capsys.readouterr().out) == [("good", "green"), ("bad", "green")]
    assert nightly.main(["good"]) == 1
    assert nightly.main(["--skip-green"]) == 1


def test_each_job_has_the_whole_time(monkeypatch, capsys):
    part = {"duration_s": 400, "modules": [PASSES]}
    use_parts(monkeypatch, long=part | {"duration_s": 900}, a=part, b=part, c=part)
    assert nightly.main(["--jobs", "2", "--within", "600"]) == 0
    expected = [("long", "not run"), ("a", "green"), ("b", "green"), ("c", "not run")]
    assert verdicts(capsys.readouterr().out) == expected


RUNNER = """
import sys
from tests import nightly
from tests.selection import Part

daemon = f"setsid sh -c 'sleep 600 & echo $! > {sys.argv[1]}.new; mv {sys.argv[1]}.new {sys.argv[1]}'"
hangs = ("timeit", f"import subprocess, time; subprocess.run({daemon!r}, shell=True); time.sleep(600)")
modules = {"first": ("platform",), "hangs": hangs, "last": ("platform",)}
nightly.PARTS = {name: Part("", 1, modules=[module]) for name, module in modules.items()}
sys.exit(nightly.main(["--results", sys.argv[2]]))
"""


@pytest.mark.slow
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM, signal.SIGKILL])
def test_stopped_run_keeps_its_verdicts_and_leaves_no_daemon(tmp_path, results_file, number):
    pid_file = tmp_path / "pid"
    command = [sys.executable, "-c", RUNNER, pid_file, results_file]
    with subprocess.Popen(
        command, cwd=selection.ROOT, stdout=subprocess.PIPE, text=True, process_group=0
    ) as run:
        wait_until("the daemon runs", pid_file.exists, 60)
        os.killpg(run.pid, number)
        printed = run.communicate(timeout=60)[0]
    assert run.returncode != 0
    assert not Path("/proc", pid_file.read_text().strip()).exists()
    assert nightly_results.load(results_file)["first"].verdict == "green"
    if number != signal.SIGKILL:
        assert verdicts(printed) == [("first", "green"), ("hangs", "incomplete"), ("last", "not run")]
