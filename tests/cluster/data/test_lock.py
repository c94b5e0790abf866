"""Locks with real daemons, processes and time: exclusion, expiry, fencing and the CLI."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.cluster.harness.daemons import Cluster
from tests.waiting import wait_until

pytestmark = pytest.mark.timeout(120)

PROCESSES, ROUNDS = 4, 15
END_S = 60.0
RAFTOS = "from raftos_cli.main import main; main()"

COUNT = """
import sys, time
from pathlib import Path
from raftos import Client

counter, journal = Path(sys.argv[1]), Path(sys.argv[2])
with Client(timeout_s=20) as client:
    for _ in range(int(sys.argv[3])):
        with client.lock("counter") as held:
            number = int(counter.read_text())
            time.sleep(0.01)
            counter.write_text(str(number + 1))
            with journal.open("a") as lines:
                print(held.token, file=lines)
"""

PAUSED_HOLDER = """
import sys
from raftos import Client
from raftos.errors import Conflict
from raftos.state.domains.kv import Compare, TxnPut

with Client() as client, client.lock("sleeper", ttl_s=2) as held:
    fence = [Compare("lock/sleeper", revision=held.token)]
    client.kv.txn(compare=fence, writes=[TxnPut("protected", b"while it was held")])
    print(held.token, flush=True)
    sys.stdin.readline()
    try:
        client.kv.txn(compare=fence, writes=[TxnPut("protected", b"from the past")])
    except Conflict:
        print("refused, lost" if held.lost else "refused")
    else:
        print("written")
"""


def spawn_python(cluster: Cluster, code: str, *arguments: str) -> subprocess.Popen[str]:
    """Start a Python subprocess that runs `code`, with this cluster as its current context."""
    with cluster.environment():
        return subprocess.Popen(
            [sys.executable, "-W", "error", "-c", code, *arguments],
            stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True,
        )  # fmt: skip


@contextmanager
def killing(*processes: subprocess.Popen[str]) -> Iterator[None]:
    """Kill the processes when the block exits."""
    try:
        yield
    finally:
        for process in processes:
            process.kill()
            process.communicate()


def raftos(cluster: Cluster, *words: str) -> subprocess.CompletedProcess[str]:
    """Run a CLI command in a subprocess and wait for it to finish."""
    process = spawn_python(cluster, RAFTOS, *words)
    with killing(process):
        out, err = process.communicate(timeout=END_S)
    return subprocess.CompletedProcess(words, process.returncode, out, err)


def is_free(cluster: Cluster, name: str) -> bool:
    return cluster.cli("lock", "show", name).exit_code == 3


def line_of(process: subprocess.Popen[str]) -> str:
    assert process.stdout is not None
    return process.stdout.readline().strip()


@pytest.mark.nightly
def test_lock_stays_exclusive_across_a_leader_crash(cluster: Cluster, tmp_path: Path) -> None:
    """A counter file protected only by the lock loses no increment, and tokens strictly increase."""
    counter, journal = tmp_path / "counter", tmp_path / "journal"
    counter.write_text("0")
    journal.touch()

    def counted(number: int) -> Callable[[], bool]:
        return lambda: len(journal.read_text().splitlines()) >= number

    workers = [
        spawn_python(cluster, COUNT, str(counter), str(journal), str(ROUNDS)) for _ in range(PROCESSES)
    ]
    with killing(*workers):
        wait_until("some have counted", counted(5))
        victim = cluster.leader()
        cluster.kill(victim)
        wait_until("they count on", counted(20))
        cluster.start(victim)
        for worker in workers:
            _, err = worker.communicate(timeout=END_S)
            assert worker.returncode == 0
            assert err == ""
    tokens = [int(line) for line in journal.read_text().splitlines()]
    assert int(counter.read_text()) == len(tokens) == PROCESSES * ROUNDS
    assert tokens == sorted(set(tokens))
    cluster.settle()


@pytest.mark.nightly
def test_paused_holder_is_fenced_off(shared: Cluster) -> None:
    """The holder is paused past its lease and loses the lock, so its late write is rejected."""
    sleeper = spawn_python(shared, PAUSED_HOLDER)
    with killing(sleeper), shared.client() as client:
        token = int(line_of(sleeper))
        sleeper.send_signal(signal.SIGSTOP)
        with client.lock("sleeper", wait_s=30) as held:
            assert held.token > token
            sleeper.send_signal(signal.SIGCONT)
            out, err = sleeper.communicate("go on\n", timeout=END_S)
            assert out == "refused, lost\n"
            assert "Expired: lock 'sleeper' was lost" in err
            assert client.kv.get("protected").value == b"while it was held"
            assert client.lock.show("sleeper").token == held.token


@pytest.mark.nightly
def test_lock_outlives_its_ttl_only_if_renewed(shared: Cluster) -> None:
    with shared.client() as client:
        with client.lock("renewed", ttl_s=1) as held:
            time.sleep(3)
            assert not held.lost
            assert client.lock.show("renewed").token == held.token
        first = client.lock.acquire("left alone", ttl_s=1)
        began = time.monotonic()
        second = client.lock.acquire("left alone", ttl_s=1, wait_s=20)
        assert time.monotonic() - began > 0.5
        assert second.token > first.token


# The command line.


@pytest.mark.nightly
def test_cli_acquires_renews_shows_and_releases_by_token(shared: Cluster) -> None:
    taken = shared.cli("lock", "acquire", "deploy", "--ttl", "20", "--owner", "ci", "-o", "json")
    lease = json.loads(taken.stdout)
    assert lease["name"] == "deploy"
    assert lease["owner"] == "ci"
    assert 15 < lease["expires_in_s"] <= 20
    token = str(lease["token"])
    rejected = shared.cli("lock", "acquire", "deploy", "--wait", "0")
    assert rejected.exit_code == 4
    assert rejected.stdout == ""
    assert f"held by 'ci' with token {token}" in rejected.stderr
    renewed = shared.cli("lock", "renew", "deploy", "--token", token, "--ttl", "500", "-o", "json")
    assert json.loads(renewed.stdout)["expires_in_s"] > 400
    shown = json.loads(shared.cli("lock", "show", "deploy", "-o", "json").stdout)
    assert shown["token"] == lease["token"]
    assert shown["owner"] == "ci"
    assert shown["expires_in_s"] > 400
    listed = json.loads(shared.cli("lock", "show", "-o", "json").stdout)["items"]
    assert "deploy" in [each["name"] for each in listed]
    assert "deploy" in shared.cli("lock", "show").stdout
    for verb in ("renew", "release"):
        assert shared.cli("lock", verb, "deploy", "--token", "1").exit_code == 4
    assert shared.cli("lock", "release", "deploy", "--token", token).exit_code == 0
    for verb in ("renew", "release"):
        assert shared.cli("lock", verb, "deploy", "--token", token).exit_code == 3
    assert is_free(shared, "deploy")


@pytest.mark.nightly
def test_cli_reports_waiting_on_stderr_until_lease_expires(shared: Cluster) -> None:
    assert shared.cli("lock", "acquire", "slow", "--ttl", "1", "--owner", "me").exit_code == 0
    waited = shared.cli("lock", "acquire", "slow", "--ttl", "1", "--wait", "20")
    assert waited.exit_code == 0
    assert "waiting: lock 'slow' is held by 'me'" in waited.stderr
    assert waited.stdout.startswith("slow: token ")


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("arguments", "exit_code", "sentence"),
    [
        (["acquire", "a\x01"], 2, "control character"),
        (["acquire", "n" * 501], 2, "at most 500"),
        (["acquire", "a", "--ttl", "0.5"], 2, "lasts 1 s to 31 days"),
        (["acquire", "a", "--wait", "-1"], 2, "is not a duration"),
        (["acquire", "a", "--"], 2, "No command"),
        (["acquire", "a", "true"], 2, "Put -- before the command"),
        (["renew", "a"], 2, "--token"),
        (["renew", "a", "--token", "0"], 2, "whole number"),
        (["show", "nobody's"], 3, "is not held"),
    ],
)
def test_invalid_input_gives_an_error_message(
    shared: Cluster, arguments: list[str], exit_code: int, sentence: str
) -> None:
    rejected = shared.cli("lock", *arguments)
    assert rejected.exit_code == exit_code
    assert rejected.stdout == ""
    assert sentence in rejected.stderr


@pytest.mark.nightly
def test_a_command_runs_while_the_lock_is_held(shared: Cluster) -> None:
    """The command gets the lock's name and token, and its output and exit code are passed on."""
    inside = (
        f"{sys.executable} -c '{RAFTOS}' lock show job -o json && echo $RAFTOS_LOCK_NAME $RAFTOS_LOCK_TOKEN; "
        f"{sys.executable} -c '{RAFTOS}' lock acquire job --wait 0 2>/dev/null; test $? = 4 && exit 7"
    )
    done = raftos(shared, "lock", "acquire", "job", "--owner", "me", "--", "sh", "-c", inside)
    shown, words = done.stdout.splitlines()
    assert done.returncode == 7, done.stderr
    assert json.loads(shown)["owner"] == "me"
    assert words == f"job {json.loads(shown)['token']}"
    assert is_free(shared, "job")


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("words", "exit_code", "sentence"),
    [
        (["true"], 0, ""),
        (["sh", "-c", "exit 125"], 125, ""),
        (["sh", "-c", "kill -9 $$"], 137, ""),
        (["sh", "-c", "kill -TERM $$"], 143, ""),
        (["no-such-program"], 127, "'no-such-program' cannot be run: No such file or directory"),
        (["/etc/passwd"], 126, "'/etc/passwd' cannot be run: Permission denied"),
        (["--", "x"], 127, "'--' cannot be run"),
    ],
)
def test_the_exit_code_is_that_of_the_command(
    shared: Cluster, words: list[str], exit_code: int, sentence: str
) -> None:
    """A command that cannot be run gives 126 or 127. The lock is released in every case."""
    done = raftos(shared, "lock", "acquire", "job", "--", *words)
    assert done.returncode == exit_code
    assert done.stdout == ""
    assert sentence in done.stderr
    assert "Traceback" not in done.stderr
    assert is_free(shared, "job")


@pytest.mark.nightly
def test_command_is_not_run_without_the_lock(shared: Cluster, tmp_path: Path) -> None:
    """The exit code is 125, to distinguish it from the command's own."""
    with shared.client() as client, client.lock("taken", owner="somebody"):
        words = ["--wait", "0.2", "--", "touch", str(tmp_path / "ran")]
        done = raftos(shared, "lock", "acquire", "taken", *words)
        assert done.returncode == 125
        assert "held by 'somebody'" in done.stderr
        unreachable = raftos(shared, "lock", "acquire", "a", "--endpoint", "http://127.0.0.1:9",
                             "--timeout", "0.3", "-o", "json", *words)  # fmt: skip
        assert unreachable.returncode == 125
        assert json.loads(unreachable.stderr)["error"]["code"] == "unreachable"
    assert not (tmp_path / "ran").exists()


@pytest.mark.nightly
def test_signal_during_command_startup_is_forwarded(shared: Cluster) -> None:
    """The command signals its parent immediately. If that killed raftos, it would run on without the lock."""
    script = "trap 'echo told; exit 3' TERM; kill -TERM $PPID; sleep 1; echo untold"
    process = spawn_python(shared, RAFTOS, "lock", "acquire", "job", "--", "sh", "-c", script)
    with killing(process):
        assert line_of(process) == "told"
        assert process.wait(20) == 3


@pytest.mark.nightly
@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT, signal.SIGHUP])
def test_signals_are_forwarded_and_lock_is_held_until_exit(shared: Cluster, number: signal.Signals) -> None:
    program = (
        "import os, signal, sys, time\n"
        "def end(*_):\n"
        "    os.write(1, b'told\\n')\n"  # `print` below may still be running, and is not reentrant.
        "    time.sleep(0.5)\n"
        "    sys.exit(3)\n"
        f"signal.signal({int(number)}, end)\n"
        "print('ready', flush=True)\n"
        "time.sleep(60)\n"
    )
    process = spawn_python(shared, RAFTOS, "lock", "acquire", "job", "--", sys.executable, "-c", program)
    with killing(process):
        assert line_of(process) == "ready"
        process.send_signal(number)
        told = line_of(process)
        assert told == "told", process.communicate()
        assert not is_free(shared, "job")
        assert process.wait(END_S) == 3
    assert is_free(shared, "job")


@pytest.mark.nightly
def test_loss_that_only_the_release_notices_fails_the_command(shared: Cluster) -> None:
    lose = (sys.executable, "-c", "import raftos; raftos.Client().kv.delete('lock/job')")
    ran = shared.cli("lock", "acquire", "job", "--ttl", "5m", "--", *lose)
    assert ran.exit_code == 125
    assert "was lost" in ran.stderr


@pytest.mark.nightly
@pytest.mark.parametrize("stubborn", [False, True])
def test_losing_the_lock_stops_the_command(shared: Cluster, stubborn: bool) -> None:
    """It gets SIGTERM, then SIGKILL if it ignores that. The next holder is unaffected."""
    trap = "trap '' TERM; " if stubborn else "trap 'echo told; exit 0' TERM; "
    program = f"{trap}echo ready; while :; do sleep 0.1; done"
    process = spawn_python(shared, RAFTOS, "lock", "acquire", "job", "--ttl", "1", "--", "sh", "-c", program)
    with killing(process), shared.client() as client:
        assert line_of(process) == "ready"
        client.lock.release("job", client.lock.show("job").token)
        other = client.lock.acquire("job")
        out, err = process.communicate(timeout=END_S)
        assert process.returncode == 125
        assert out == ("" if stubborn else "told\n")
        assert "another client may hold it" in err
        assert client.lock.show("job").token == other.token
        client.lock.release("job", other.token)


@pytest.mark.nightly
def test_lock_of_a_killed_holder_expires_after_its_command_has_stopped(
    shared: Cluster, tmp_path: Path
) -> None:
    journal = tmp_path / "journal"
    script = f"trap '' TERM; echo started; for _ in $(seq 600); do echo old >>{journal}; sleep 0.1; done"
    process = spawn_python(shared, RAFTOS, "lock", "acquire", "job", "--ttl", "8", "--", "sh", "-c", script)
    with killing(process), shared.client() as client:
        line_of(process)
        token = client.lock.show("job").token
        process.kill()
        with client.lock("job", wait_s=30) as held:
            assert held.token > token
            journal.write_text("new")
            assert "its command has stopped" in process.stderr.read()
            assert journal.read_text() == "new"


def test_a_shell_completes_the_names_of_locks(shared: Cluster) -> None:
    with shared.client() as client, client.lock("nightly"), shared.environment():
        for words, offered in (("raftos lock show nig", "nightly"), ("raftos lock release nig", "nightly")):
            assert f"plain,{offered}" in completions(words)
        assert completions("raftos lock show --endpoint http://127.0.0.1:9 nig") == []


def completions(words: str) -> list[str]:
    variables = {"_RAFTOS_COMPLETE": "bash_complete", "COMP_LINE": words, "COMP_WORDBREAKS": " "}
    done = subprocess.run(
        [sys.executable, "-c", RAFTOS],
        env={**os.environ, **variables}, check=True, capture_output=True, text=True,
    )  # fmt: skip
    assert done.stderr == ""
    return done.stdout.split()


@pytest.mark.nightly
def test_kv_del_and_txn_accept_revision_conditions(shared: Cluster) -> None:
    revision = json.loads(shared.cli("kv", "put", "guarded", "1", "-o", "json").stdout)["revision"]
    assert shared.cli("kv", "del", "guarded", "--expect-revision", str(revision + 1)).exit_code == 4
    assert shared.cli("kv", "del", "--prefix", "guarded", "--expect-revision", "1").exit_code == 2
    for fence, exit_code in ((f"guarded={revision + 1}", 4), (f"guarded={revision}", 0)):
        assert shared.cli("kv", "txn", "--if-revision", fence, "--put", "b=1").exit_code == exit_code
    document = {
        "compare": [{"key": "guarded", "revision": revision}],
        "writes": [{"op": "delete", "key": "b"}],
    }
    assert shared.cli("kv", "txn", "-", stdin=json.dumps(document).encode()).exit_code == 0
    assert shared.cli("kv", "del", "guarded", "--expect-revision", str(revision)).exit_code == 0
    for condition in ("guarded", "=1", "guarded=", "guarded=x", "guarded=1.0"):
        assert shared.cli("kv", "txn", "--if-revision", condition, "--put", "b=1").exit_code == 2


@pytest.mark.nightly
def test_once_per_runs_the_command_once(shared: Cluster, tmp_path: Path) -> None:
    """Of three concurrent runs, one executes the command, and all exit with 0."""
    ran = tmp_path / "ran"
    words = ["lock", "acquire", "nightly", "--once-per", "24h", "--", "sh", "-c", f"echo once >> {ran}"]
    processes = [spawn_python(shared, RAFTOS, *words) for _ in range(3)]
    assert [process.wait(END_S) for process in processes] == [0, 0, 0]
    for process in processes:
        process.communicate()
    assert ran.read_text() == "once\n"
    with shared.client() as client:
        assert client.lock.show("nightly").expires_in_s == pytest.approx(20 * 3600, abs=60)
    assert shared.cli("lock", "release", "nightly", "--force", "--yes").exit_code == 0
