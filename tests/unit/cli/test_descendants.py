"""When raftos stops a command, it also stops the programs that the command started."""

import signal
import subprocess
from contextlib import ExitStack

import psutil
import pytest

from raftos.client import Client
from raftos.client.process_tree import ProcessTree, run_command
from tests.unit.cli.processes import is_alive
from tests.unit.cli.terminal import CTRL_C, RAFTOS, Terminal
from tests.waiting import wait_until

pytestmark = pytest.mark.usefixtures("cluster")

LOCK = ("lock", "acquire", "x", "--ttl", "5")
CHILD = "sh -c 'echo $$; exec sleep 100'; true"
DAEMON = "(setsid env -i sleep 100 & echo $!)"


@pytest.fixture
def start():
    """Runs a script under the CLI. Returns the CLI's process, and those whose ids the script prints."""
    with ExitStack() as stack:

        def started(arguments, script, count=1, prefix=()):
            command = [*prefix, *RAFTOS, *arguments, "--", "sh", "-c", script]
            cli = stack.enter_context(
                subprocess.Popen(command, stdout=subprocess.PIPE, start_new_session=True)
            )
            stack.callback(cli.kill)
            programs = [psutil.Process(int(cli.stdout.readline())) for _ in range(count)]
            stack.callback(lambda: [each.kill() for each in programs if is_alive(each)])
            return cli, programs

        yield started


@pytest.mark.nightly
def test_lost_lock_stops_children_and_orphans(start):
    cli, programs = start(LOCK, f"{DAEMON}; {CHILD}", 2)
    with Client() as client:
        client.lock.release("x", client.lock.show("x").token)
    assert cli.wait(30) == 125
    assert not any(map(is_alive, programs))


@pytest.mark.slow
@pytest.mark.parametrize(("trap", "code"), [("", 143), ("trap 'exit 0' TERM;", 0)])
def test_termination_stops_only_the_commands_processes(start, trap, code):
    inherited = ("sh", "-c", 'sleep 100 & echo $!; exec "$@"', "sh")
    cli, [unrelated, *programs] = start(LOCK, f"{trap} {DAEMON}; ({CHILD}) & wait", 3, inherited)
    cli.terminate()
    assert cli.wait(30) == code
    assert not any(map(is_alive, programs))
    assert is_alive(unrelated)


@pytest.mark.nightly
def test_lock_is_held_until_a_child_that_ignores_sigterm_is_killed(start):
    _, [program] = start(LOCK, f"(trap '' TERM; {CHILD}); true")
    program.parent().parent().kill()
    with Client() as client, client.lock("x", wait_s=30):
        assert not is_alive(program)


@pytest.mark.slow
@pytest.mark.parametrize(
    "script",
    [
        f"(setsid sleep 100 & echo $!); {CHILD}",
        f"trap '' TERM; {DAEMON}; sleep 3; exec env -i {CHILD}",
    ],
    ids=["new orphan", "no variables and no SIGTERM"],
)
def test_killed_cli_takes_only_its_commands_processes_with_it(start, script):
    inherited = ("sh", "-c", 'sleep 100 & echo $!; exec "$@"', "sh")
    cli, [unrelated, *programs] = start(LOCK, script, 3, inherited)
    cli.kill()
    wait_until("the command has stopped", lambda: not any(map(is_alive, programs)))
    assert is_alive(unrelated)


@pytest.mark.slow
def test_orphans_are_reaped_and_daemons_outlive_a_normal_exit(start):
    cli, [daemon, orphan, child] = start(LOCK, f"{DAEMON}; {DAEMON}; {CHILD}", 3)
    orphan.kill()
    wait_until("the orphan is reaped", lambda: not orphan.is_running())
    child.kill()
    assert cli.wait(30) == 0
    assert is_alive(daemon)


@pytest.mark.nightly
def test_command_reads_the_terminal_and_ctrl_c_stops_its_background_jobs():
    script = "trap '' HUP; sleep 100 & read word; echo $! got $word; wait"
    with Terminal([*RAFTOS, *LOCK, "--", "sh", "-c", script]) as terminal:
        terminal.type("hello\n")
        program = psutil.Process(int(terminal.wait_for("got hello").split()[-3]))
        terminal.type(CTRL_C)
        assert terminal.end() == 130
        assert not is_alive(program)


@pytest.mark.slow
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGQUIT])
def test_stopped_watch_stops_its_commands_children(start, number):
    with Client() as client:
        client.kv.put("a", "1")
    cli, [program] = start(("kv", "watch", "a", "--since", "0"), CHILD)
    cli.send_signal(number)
    assert cli.wait(30) == (130 if number == signal.SIGINT else -number)
    assert not is_alive(program)


def test_interruption_while_a_command_starts_stops_it(monkeypatch):
    track, started = ProcessTree.track, []

    def track_late(tree, pid):
        started.append(psutil.Process(pid))
        signal.raise_signal(signal.SIGINT)
        track(tree, pid)

    monkeypatch.setattr(ProcessTree, "track", track_late)
    with pytest.raises(KeyboardInterrupt):
        run_command(["sleep", "20"])
    assert not is_alive(started[0])
