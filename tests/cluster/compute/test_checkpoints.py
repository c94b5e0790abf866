"""`$RAFTOS_CHECKPOINT` on real daemons."""

import json

import pytest

from tests.trees import write
from tests.waiting import wait_until

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(300), pytest.mark.usefixtures("project")]


@pytest.mark.parametrize("access", ["user", "none"])
def test_checkpoint_is_stored_on_failure_but_not_after_a_kill(node, access):
    script = """
        cd $RAFTOS_CHECKPOINT
        case $RAFTOS_TASK_ATTEMPT in
            1) mkdir a empty; echo 'echo 1' > a/w; chmod +x a/w; ln -s a latest; exit 1;;
            2) echo torn > a/w; kill -9 $$;;
            3) [ -d empty ] && latest/w > $RAFTOS_RESULT;;
        esac
    """
    write({"job.sh": script})
    ran = node.cli("run", "job.sh", "--retries", "2", "--access", access, "-o", "json")
    done = json.loads(ran.stdout)
    assert (ran.exit_code, done["result"], done["where"]["launcher_v2"]) == (0, 1, "yes"), ran.stdout
    with node.client() as client:
        folder = f"{client.jobs.folder(done['id'])}/{done['id']}/1/checkpoint"
        assert client.files.status(folder).keep_ms == 0


def test_checkpoint_that_is_saved_on_the_stop_signal_is_stored(node):
    script = """
        cp $RAFTOS_CHECKPOINT/n $RAFTOS_RESULT && exit
        trap 'echo 7 > $RAFTOS_CHECKPOINT/n; exit 0' TERM
        sleep 200 & wait
    """
    write({"job.sh": script})
    ran = node.cli("run", "job.sh", "--retries", "1", "--time-limit", "5s", "-o", "json")
    assert (ran.exit_code, json.loads(ran.stdout)["result"]) == (0, 7)


SAVER = """
import os, pathlib, signal, sys, time

state = pathlib.Path(os.environ["RAFTOS_CHECKPOINT"], "state")

def save(*_):
    time.sleep(0.3)
    state.write_text("2")
    sys.exit(1)

def hang(*_):
    state.write_text("0")
    time.sleep(99)

match sys.argv[1]:
    case "saves" | "hangs":
        signal.signal(signal.SIGTERM, save if sys.argv[1] == "saves" else hang)
    case "has-saved":
        state.write_text("2")
        time.sleep(1)
    case "is-writing":
        file = state.open("w")
        time.sleep(1)
print("ready")
time.sleep(99)
"""


def start_second_attempt(node, client, line, *options):
    """The first attempt stores the checkpoint 1, the second runs `line`, and the third returns it."""
    script = f"""
        case $RAFTOS_TASK_ATTEMPT in
            1) echo 1 > $RAFTOS_CHECKPOINT/state; exit 1;;
            2) {line}; exit 1;;
            3) cp $RAFTOS_CHECKPOINT/state $RAFTOS_RESULT;;
        esac
    """
    write({"job.sh": script, "saver.py": SAVER})
    words = ("--input", "saver.py", "--retries", "1", "--stop-timeout", "3s", "--detach", *options)
    job = node.cli("run", "job.sh", *words).stdout.strip()
    wait_until("it is ready", lambda: any(b"ready" in each.data for each in client.tasks.logs(job)), 60)
    return job


@pytest.mark.parametrize(
    ("line", "target", "resumed"),
    [
        ("python3 saver.py saves", "all", 2),
        ("python3 saver.py saves", "main", 2),
        ("python3 saver.py saves | cat", "all", 2),
        ("setsid python3 saver.py saves & wait", "all", 2),
        ("(trap '' TERM; sleep 99) & python3 saver.py saves", "all", 2),
        ("python3 saver.py has-saved", "all", 2),
        ("python3 saver.py is-writing", "all", 1),
        ("trap : TERM; python3 saver.py is-writing", "all", 1),
        ("python3 saver.py hangs", "all", 1),
    ],
)
def test_stop_stores_what_any_process_saved_but_no_cut_write(node, line, target, resumed):
    with node.client() as client:
        job = start_second_attempt(node, client, line, "--stop-target", target, "--access", "none")
        client.tasks.cancel(job)
        client.tasks.wait(job)
        shown = json.loads(node.cli("task", "show", job, "-o", "json").stdout).get("checkpoint")
        client.tasks.retry(job)
        assert client.tasks.wait(job).result == resumed
        assert (shown["attempt"], shown["lost_attempts"]) == (resumed, [2] if resumed == 1 else [])
        stored = (f"{client.jobs.folder(job)}/{job}/{each}/checkpoint/files.tar" for each in (1, 2))
        assert sum(map(bool, map(client.files.version, stored))) == 1


def test_upload_may_outlast_the_stop_timeout(node):
    line = "head -c 60M /dev/urandom > $RAFTOS_CHECKPOINT/weights; python3 saver.py has-saved"
    with node.client() as client:
        job = start_second_attempt(node, client, line, "--stop-timeout", "0.5s")
        client.tasks.cancel(job)
        client.tasks.wait(job)
    assert "60.0 MiB from attempt 2" in node.cli("task", "show", job).stdout


def test_full_quota_costs_only_the_new_checkpoint(node):
    line = "head -c 2M /dev/urandom > $RAFTOS_CHECKPOINT/weights; python3 saver.py saves"
    with node.client() as client:
        job = start_second_attempt(node, client, line)
        assert node.cli("fs", "set", client.jobs.folder(job), "--quota", "1MiB").exit_code == 0
        client.tasks.cancel(job)
        client.tasks.wait(job)
        assert "attempt 2 ended without storing" in node.cli("task", "show", job).stdout
        client.tasks.retry(job)
        assert client.tasks.wait(job).result == 1
