"""Whether the launcher takes a checkpoint as whole after it has stopped real processes."""

import os
import subprocess
import sys

import pytest

from raftos.launcher.layout import RELAY_MARKER

LAUNCHER = """
import pathlib, sys
from raftos.launcher.process import run_program
from raftos.launcher.writers import Writers

directory = pathlib.Path(sys.argv[1])
writers = Writers(directory)
run_program(sys.argv[2:], directory, None, writers)
print(writers.doubt() or "whole")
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
    if mode == "kills-helper":
        os.kill(helper, signal.SIGKILL)
    os._exit(143 if mode == "kills-helper" else 0)

def fork():
    if not (pid := os.fork()):
        time.sleep(30)
        os._exit(0)
    return pid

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
        ('exec "$@" has-writer', False),
        ('timeout 30 "$@" writes; exit', False),
    ],
)
def test_stop_keeps_a_saved_checkpoint_but_no_cut_one(tmp_path, line, is_whole):
    directory = tmp_path / "checkpoint"
    directory.mkdir()
    (tmp_path / RELAY_MARKER).mkdir()
    program = ["sh", "-c", line, "sh", sys.executable, "-Sc", PROGRAM]
    with subprocess.Popen(
        [sys.executable, "-c", LAUNCHER, directory, *program],
        env=os.environ | {"RAFTOS_RESULT": str(tmp_path / "result")},
        stdout=subprocess.PIPE,
        text=True,
        process_group=0,
    ) as launcher:
        assert launcher.stdout.readline() == "ready\n"
        launcher.terminate()
        verdict = launcher.communicate(timeout=30)[0]
    assert verdict.startswith("whole" if is_whole else "the stop signal killed"), verdict
