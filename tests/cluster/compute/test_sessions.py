"""Sessions on an isolated agent, with real tmux and cgroups."""

import os
import select
import signal
import socket
import subprocess
import sys
import termios
from contextlib import contextmanager
from pathlib import Path

import psutil
import pytest

from raftos.errors import Conflict, Denied, InvalidInput, NotFound
from tests.cluster.compute.session_users import admin, expect, owner, token
from tests.cluster.harness.agents import client_of_token, needs_root, new_token
from tests.waiting import wait_until

__all__ = ["admin", "owner", "token"]  # Imported fixtures.

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(180), needs_root]
SHARE = {"cpu": 500, "memory": 64 << 20}


def closing_reason(client, session):
    wait_until("the session closes", lambda: client.sessions.show(session).state == "closed", 60)
    return client.sessions.show(session).reason


class Pty:
    def __init__(self, descriptor):
        self.descriptor = descriptor

    def read(self, timeout_s):
        return (
            os.read(self.descriptor, 65_536)
            if select.select([self.descriptor], [], [], timeout_s)[0]
            else b""
        )

    def write(self, data):
        os.write(self.descriptor, data)


@contextmanager
def command_line(cluster, token, *arguments):
    ours, theirs = os.openpty()
    with cluster.environment():
        process = subprocess.Popen(
            [Path(sys.executable).with_name("raftos"), "session", *arguments],
            stdin=theirs,
            stdout=theirs,
            stderr=theirs,
            env=os.environ | {"RAFTOS_TOKEN": token, "TERM": "xterm"},
        )
    try:
        yield process, Pty(ours)
    finally:
        process.kill()
        process.wait()
        os.close(ours)
        os.close(theirs)


def test_only_the_owners_login_can_connect_or_extend(shared, admin, owner):
    session = owner.sessions.open(needs=SHARE, ports=["web"]).id
    task = owner.tasks.submit(["sh", "-c", "echo $RAFTOS_TOKEN; exec sleep 100"], access="user").id
    credential = next(owner.tasks.logs(task, follow=True)).data.decode().strip()
    for other in (
        new_token(shared, "owner"),
        new_token(shared, "boss", "admin"),
        owner.access.jwt().jwt,
        credential,
    ):
        with client_of_token(shared, other) as client:
            for verb, arguments in {"attach": (), "forward": ("web",), "extend": (60,)}.items():
                with pytest.raises(Denied):
                    getattr(client.sessions, verb)(session, *arguments)
    with pytest.raises(NotFound):
        owner.sessions.close(task)
    admin.tasks.cancel(task)


def test_impossible_shares_are_refused(owner):
    for needs in ({"cpu": 10**7}, {"gpu": 99}):
        with pytest.raises(Conflict, match="largest match"):
            owner.sessions.open(needs=needs)
    with pytest.raises(InvalidInput):
        owner.sessions.open(needs={"memory": 0})
    assert not owner.sessions.list()


def test_limits_hold_and_excess_memory_kills_only_the_program(owner):
    greedy, other = (owner.sessions.open(needs=SHARE).id for _ in range(2))
    with owner.sessions.attach(greedy) as terminal:
        terminal.write(b"/usr/bin/python3 -c 'import mmap; mmap.mmap(-1, 400 << 20).find(b\"x\")'\n")
        expect(terminal, b"the session exceeded its 64 MiB of memory")
        terminal.write(b"echo code=$?\n")
        expect(terminal, b"code=137")
        terminal.write(b"sleep 3; exit\n")
        assert "last window" in closing_reason(owner, greedy)
    with owner.sessions.attach(other) as terminal:
        terminal.write(b"id -u; sh -c 'for i in $(seq 50); do setsid nohup sleep 99 2>&- >&- & done'\n")
        uid = int(expect(terminal, rb"(?s)(2000\d{6}).*Cannot fork")[1])
    assert owner.sessions.close(other).state == "closed"
    wait_until(
        "no process is left",
        lambda: all(each.info["uids"].real != uid for each in psutil.process_iter(["uids"])),
    )


def test_forwarding_passes_large_input_and_its_end(owner):
    session = owner.sessions.open(needs=SHARE, ports=["web"]).id
    port = owner.sessions.wait_running(session).ports["web"]
    script = f's = socket.create_server(("127.0.0.1", {port})); print("up" * 2); c = s.accept()[0]'
    script += '; c.sendall(c.makefile("rb").read())'
    data = bytes(range(256)) * 12_000
    with owner.sessions.attach(session) as terminal, owner.sessions.forward(session, "web") as forward:
        terminal.write(f"""/usr/bin/python3 -c 'import socket; {script}'\n""".encode())
        expect(terminal, b"upup")
        with (
            socket.create_connection(("127.0.0.1", forward.port), 30) as connection,
            connection.makefile("rb") as reply,
        ):
            connection.sendall(data)
            connection.shutdown(socket.SHUT_WR)
            assert reply.read() == data


def test_deadline_warning_extension_and_idle_timeout(owner):
    short, idle, extended = (
        owner.sessions.open(needs=SHARE, **options).id
        for options in ({"duration_s": 2}, {"idle_s": 2}, {"duration_s": 200})
    )
    with owner.sessions.attach(extended) as terminal:
        expect(terminal, b"raftos session extend")
        assert owner.sessions.extend(extended, 3600).duration_ms == 3_800_000
        expect(terminal, b"0:bash")
    assert "time limit" in closing_reason(owner, short)
    assert "idle" in closing_reason(owner, idle)
    with pytest.raises(Conflict):
        owner.sessions.extend(short, 60)
    with pytest.raises(Conflict):
        owner.tasks.retry(short)


def test_budget_closes_a_session_and_usage_matches_the_ledger(admin, owner, token):
    principal = f"token:{token.split('_')[2]}"
    admin.ledger.open("lab", floor=-2)
    admin.ledger.open("revenue")
    admin.usage.set_prices("revenue", cpu=36_000, grace_s=6)
    admin.usage.set_budget(principal, "lab")
    session = owner.sessions.open(needs=SHARE).id
    with owner.sessions.attach(session) as terminal:
        expect(terminal, b"budget is exhausted")
    assert "budget" in closing_reason(owner, session)
    with pytest.raises(Denied):
        owner.sessions.open(needs=SHARE)
    [row] = [row for row in admin.usage.report() if row.principal == principal]
    assert 2 < row.cost == pytest.approx(row.reserved_core_hours * 36_000, abs=1.1)
    wait_until("all charges are posted", lambda: admin.ledger.balance("revenue").balance == row.cost, 60)
    assert admin.ledger.balance("lab").balance == -row.cost


def test_shell_survives_kills_of_the_client_and_the_leader(shared, owner, token):
    with command_line(shared, token, "open", "--cpu", "0.5") as (_, terminal):
        terminal.write(b"kept=yes; echo pid=$$.\n")
        pid = expect(terminal, rb"pid=\d+\.")[0]
    [session] = owner.sessions.list()
    leader = shared.leader()
    shared.kill(leader)
    with command_line(shared, token, "attach", session.id) as (process, terminal):
        expect(terminal, pid)
        termios.tcsetwinsize(terminal.descriptor, (41, 111))
        process.send_signal(signal.SIGWINCH)
        terminal.write(b"until [ \"$(stty size)\" = '40 111' ]; do sleep 0.1; done; echo $kept,pid=$$.\n")
        expect(terminal, b"yes," + pid)
        terminal.write(b"\x02d")
        assert process.wait(30) == 0
    with command_line(shared, token, "attach", session.id) as (process, terminal):
        terminal.write(b"exit\n")
        assert process.wait(30) == 0
    assert "last window" in closing_reason(owner, session.id)
    assert "last window" in shared.cli("session", "show", session.id).stdout
    assert session.id in shared.cli("session", "ls", "--all").stdout
    shared.start(leader)
