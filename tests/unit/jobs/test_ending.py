"""Whether the launcher stores a checkpoint after it has stopped real processes."""

import os
import signal
import subprocess
import sys
import time
from types import SimpleNamespace

import pytest

from raftos.launcher import ending
from raftos.launcher.descendants import Descendant
from raftos.launcher.layout import RELAY_MARKER

LAUNCHER = """
import pathlib, sys
from raftos.launcher import ending
from raftos.launcher.process import run_program

ending.SETTLE_S = ending.REST_S = 600  # The directory counts as changing, however slow the host is.
directory = pathlib.Path(sys.argv[1])
ended = ending.Ending(directory, directory)
run_program(sys.argv[2:], directory, ended)
print(ended.state().name, not ended.doubt(), ended.are_outputs_whole())
"""
PROGRAM = """
import os, signal, subprocess, sys, time

def save(*_):
    if mode == "kills-orphan":
        os.kill(helper, signal.SIGKILL)
        while os.path.exists(f"/proc/{helper}"):
            time.sleep(0.01)
    with open("state", "w") as file:
        file.write("2")
    if mode == "crashes":
        while os.getppid() == shell:  # It could still collect the status, and so hide the crash.
            time.sleep(0.01)
        os.kill(os.getpid(), signal.SIGKILL)
    if mode == "kills-helper":
        os.kill(helper, signal.SIGKILL)
    os._exit(143 if mode == "kills-helper" else 0)

def fork():
    if not (pid := os.fork()):
        time.sleep(30)
        os._exit(0)
    return pid

shell = os.getppid()
match mode := sys.argv[1]:
    case "forks":
        log = open("log", "w")
        fork()
    case "kills-helper":
        signal.signal(signal.SIGTERM, signal.SIG_IGN)
        helper = fork()
    case "kills-orphan":
        helper = int(subprocess.check_output("trap '' TERM; sleep 30 >/dev/null & echo $!", shell=True))
    case "has-tee":
        tee = subprocess.Popen(["tee", "log"], stdin=subprocess.PIPE)
        while not os.path.exists("log"):
            time.sleep(0.01)
    case "has-writer":
        shard = open("shard", "w")
        subprocess.Popen(["sleep", "30"], stdout=shard)
    case "has-tracker":
        from multiprocessing import resource_tracker
        resource_tracker.ensure_running()
        print("ready", flush=True)
        time.sleep(30)
    case "writes":
        state = open("state", "wb", buffering=0)
        print("ready", flush=True)
        while state.write(b"x"):
            time.sleep(0.0001)
signal.signal(signal.SIGTERM, save)
print("ready", flush=True)
for _ in range(300):
    time.sleep(0.1)
"""


@pytest.mark.parametrize(
    ("line", "is_whole"),
    [
        ('exec "$@" forks', True),
        ('timeout 30 "$@" forks; exit', True),
        ('exec "$@" kills-helper', True),
        ('exec "$@" kills-orphan', True),
        ('exec "$@" has-tee', True),
        ('exec 2>log; "$@" saves; exit', True),
        ('exec "$@" has-writer', True),
        ('"$@" kills-helper; exit', True),
        ('exec 9>lock; flock 9; "$@" saves; exit', True),
        ('exec "$@" writes', False),
        ('"$@" has-tracker; exit', False),
        ('"$@" crashes; exit', False),
        ('timeout 30 "$@" writes; exit', False),
    ],
)
def test_stop_keeps_a_saved_checkpoint_but_no_cut_one(tmp_path, line, is_whole):
    state, is_stored, _ = stop(tmp_path, ["sh", "-c", line, "sh", sys.executable, "-Sc", PROGRAM])
    assert is_stored == str(is_whole), state


DIES = """
import os, signal, sys, time

def save():
    with open("new", "w") as file:
        file.write("2")
    os.rename("new", "state")

def rest():
    for name in (".", *os.listdir()):
        os.utime(name, (1, 1))

def handle(number, _):
    exec(sys.argv[2])
    signal.signal(number, signal.SIG_DFL)
    signal.raise_signal(number)

save()
exec(sys.argv[1])
if sys.argv[2]:
    signal.signal(signal.SIGTERM, handle)
print("ready", flush=True)
for _ in range(300):
    time.sleep(0.1)
"""
LOG = "log = open('log', 'ab', 0); rest(); log.write(b'1\\n')"


@pytest.mark.parametrize(
    ("before", "handler", "state", "are_outputs_whole"),
    [
        ("rest()", "", "STOPPED_AT_REST", True),
        ("", "", "STOPPED_WRITING", False),
        (LOG, "", "STOPPED_AT_REST", False),
        (f"{LOG}; log.write(b'torn')", "", "STOPPED_WRITING", False),
        (f"{LOG}; log.write(b'torn' * 20_000)", "", "STOPPED_WRITING", False),
        (f"{LOG}; log.write(b'a,b\\r')", "", "STOPPED_WRITING", False),
        (f"{LOG}; log.write(b'a,b\\r\\nc')", "", "STOPPED_WRITING", False),
        (f"{LOG}; log.write(b'a,b\\r\\n')", "", "STOPPED_AT_REST", False),
        (f"{LOG}; log.write(b'\\r10%')", "", "STOPPED_AT_REST", False),
        (f"{LOG}; log.write(bytes([13, 0, 64]))", "", "STOPPED_WRITING", False),
        (f"{LOG}; log.write(bytes([0, 64, 10]))", "", "STOPPED_WRITING", False),
        (f"{LOG}; log.write(bytes([27, 91, 109, 233, 10]))", "", "STOPPED_AT_REST", False),
        (f"{LOG}; log.write(bytes([27, 91, 109, 15, 10]))", "", "STOPPED_AT_REST", False),
        (f"{LOG}; log.write(b'torn'); rest()", "", "STOPPED_AT_REST", False),
        (f"{LOG}; tail = open('log')", "", "STOPPED_AT_REST", False),
        (f"{LOG}; editor = open('log', 'r+')", "", "STOPPED_WRITING", False),
        (f"{LOG}; save()", "", "STOPPED_WRITING", False),
        (f"{LOG}; save()", "log.write(b'2')", "STOPPED_WRITING", False),
        (f"{LOG}; save()", "save()", "SAVED_ON_STOP", False),
        ("", "save()", "SAVED_ON_STOP", True),
        ("", "pass", "STOPPED_WRITING", True),
        ("shard = open('shard', 'w')", "save()", "STOPPED_WRITING", False),
        ("shard = open('shard', 'w')", "os.remove('shard')", "STOPPED_WRITING", True),
        ("shard = open('shard', 'w'); rest()", "save()", "STOPPED_AT_REST", False),
        ("", "open('state', 'w')", "STOPPED_WRITING", True),
    ],
)
def test_death_by_the_stop_signal_depends_on_the_open_files(
    tmp_path, before, handler, state, are_outputs_whole
):
    found, _, as_outputs = stop(tmp_path, [sys.executable, "-Sc", DIES, before, handler])
    assert found == state
    assert as_outputs == str(are_outputs_whole)


def stop(tmp_path, program):
    """Stop a program. Returns its state, and whether its directory is whole as checkpoint and as outputs."""
    directory = tmp_path / "checkpoint"
    directory.mkdir()
    (tmp_path / RELAY_MARKER).mkdir()
    with subprocess.Popen(
        [sys.executable, "-c", LAUNCHER, directory, *program],
        env=os.environ | {"RAFTOS_RESULT": str(tmp_path / "result")},
        stdout=subprocess.PIPE,
        text=True,
        process_group=0,
    ) as launcher:
        assert launcher.stdout.readline() == "ready\n"
        launcher.terminate()
        return launcher.communicate(timeout=30)[0].split()


MAIN = 1
HANDLER = 2
HELPER = 3
TERM = -signal.SIGTERM
KILL = -signal.SIGKILL


@pytest.mark.parametrize(
    ("main", "events", "is_stored"),
    [
        ("python", ["stop", "write", 9, (MAIN, KILL)], True),
        ("python", ["stop", 9, "write", 1, (MAIN, KILL)], False),
        ("python", ["write", (MAIN, KILL), 9], False),
        ("python", ["write", 1, "stop", (MAIN, TERM)], True),
        ("python", ["write", 1, "stop", "write", (MAIN, TERM)], True),
        ("python", ["write", "stop", (MAIN, TERM), (HANDLER, 0)], False),
        ("python", ["write", "stop", (MAIN, TERM), 9, (HELPER, KILL)], False),
        ("python", ["write", "stop", (HANDLER, TERM), 1, "write", (MAIN, TERM)], True),
        ("python", ["stop", (MAIN, 1), "write", (HANDLER, KILL)], True),
        ("shell", ["write", (MAIN, 137)], False),
        ("shell", ["write", "stop", (MAIN, TERM), (HANDLER, 0)], True),
        ("shell", ["stop", (MAIN, TERM), "write", 9, (HANDLER, KILL)], True),
        ("shell", ["stop", (MAIN, TERM), (HANDLER, 0), "write", (HELPER, KILL)], True),
        ("shell", ["stop", "write", (HELPER, KILL), (MAIN, TERM), (HANDLER, 143)], True),
        ("shell", ["stop", "write", (MAIN, TERM), (HELPER, KILL)], True),
        ("shell", ["stop", (MAIN, TERM), "write", (HELPER, KILL), (HANDLER, KILL)], False),
        ("shell", ["stop", (MAIN, 1), "write", (HANDLER, KILL)], False),
    ],
    ids=str,
)
def test_rule_follows_the_exits_and_the_last_change(tmp_path, monkeypatch, main, events, is_stored):
    now_s = time.time() + 60
    monkeypatch.setattr(ending, "time", SimpleNamespace(time=lambda: now_s))
    ended = ending.Ending(tmp_path)
    for event in events:
        match event:
            case "write":
                now_s += 0.01
                os.utime(tmp_path, (now_s, now_s))
            case "stop":
                handler = Descendant(HANDLER, MAIN, MAIN, is_alive=False, caught_signals=-1)
                ended.note_stop(signal.SIGTERM, [handler], is_main_a_shell=main == "shell")
            case (pid, code):
                ended.note_exit(pid, code, is_main=pid == MAIN)
            case rest_s:
                now_s += rest_s
    assert (not ended.doubt()) == is_stored
