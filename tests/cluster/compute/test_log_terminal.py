"""No `logs` command lets a task's output control the terminal."""

import json

import pytest

from tests.unit.cli.terminal import RAFTOS, Terminal
from tests.waiting import wait_until

TITLE = "\x1b]0;TITLE\x07"
SCRIPT = r"printf '\033]0;TITLE\007 \033[31mred\n'"


@pytest.mark.nightly
@pytest.mark.timeout(180)
def test_controls_are_replaced_on_a_terminal_and_kept_in_a_pipe(shared, tmp_path):
    (flow := tmp_path / "flow.toml").write_text(f"[steps.a]\ncommand = {json.dumps(['sh', '-c', SCRIPT])}\n")
    with shared.client() as client:
        names = {"task": client.tasks.submit(["sh", "-c", SCRIPT]).id, "service": "web", "trigger": "daily"}
        names["flow"] = client.flows.submit(flow).id
        client.triggers.add("daily", ["sh", "-c", SCRIPT], cron="@daily")
        client.triggers.fire("daily")
        client.services.run("web", ["sh", "-c", f"{SCRIPT}; exec sleep 600"])
    shown = {}
    for kind, name in names.items():
        words = (kind, "logs", name)
        wait_until("a pipe gets the raw output", lambda words=words: TITLE in shared.cli(*words).stdout)
        with shared.environment(), Terminal([*RAFTOS, *words]) as terminal:
            assert terminal.end() == 0
        shown[kind] = (
            "\ufffd]0;TITLE\ufffd \x1b[31mred" in terminal.raw.decode(),
            terminal.raw.endswith(b"\x1b[0m"),
        )
    assert shown == dict.fromkeys(names, (True, True))
