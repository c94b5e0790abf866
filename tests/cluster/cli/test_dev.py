"""`raftos dev` and the basic CLI commands, with real daemons."""

from __future__ import annotations

import json
import os
import shutil
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import IO, Any

import psutil
import pytest

from raftos.agent.teardown import stop_tasks
from raftos_cli.common.base import DEFAULT_TIMEOUT_S
from tests.waiting import wait_until

pytestmark = pytest.mark.timeout(120)

COMMAND_TIMEOUT_S = 45


class Terminal:
    """A shell with a RAFTOS_HOME of its own."""

    def __init__(self, home: Path) -> None:
        self.home = home
        clean = {name: value for name, value in os.environ.items() if not name.startswith("RAFTOS_")}
        self.environment = {**clean, "RAFTOS_HOME": str(home)}
        self.command = [sys.executable, "-c", "from raftos_cli.main import main; main()"]

    def run(self, *arguments: str, stdin: bytes = b"") -> subprocess.CompletedProcess[bytes]:
        return subprocess.run(
            [*self.command, *arguments],
            env=self.environment,
            cwd=self.home,
            input=stdin,
            check=False,
            capture_output=True,
            timeout=COMMAND_TIMEOUT_S,
        )

    def ok(self, *arguments: str, stdin: bytes = b"") -> bytes:
        """The stdout of a command that has to succeed."""
        done = self.run(*arguments, stdin=stdin)
        assert done.returncode == 0, (arguments, done.stderr.decode())
        return done.stdout

    def json(self, *arguments: str) -> Any:
        return json.loads(self.ok(*arguments, "-o", "json"))

    def fails(self, exit_code: int, *arguments: str, stdin: bytes = b"") -> str:
        """The message of a command that has to fail in this way, without any traceback."""
        done = self.run(*arguments, stdin=stdin)
        message = done.stderr.decode()
        assert done.returncode == exit_code, (arguments, message)
        assert "Traceback" not in message
        return message

    def nodes(self) -> list[dict[str, Any]]:
        found: list[dict[str, Any]] = self.json("dev", "status")["nodes"]
        return found

    def states(self) -> list[str]:
        return [node["state"] for node in self.nodes()]

    def daemons(self) -> list[psutil.Process]:
        """Return the live daemon processes whose configuration is in this home."""
        return [
            process
            for process in psutil.process_iter(["cmdline", "status"])
            if process.info["status"] != psutil.STATUS_ZOMBIE
            and any(str(self.home) in word for word in process.info["cmdline"] or [])
            and "--config" in process.info["cmdline"]
        ]


def clean_up(terminal: Terminal) -> None:
    for process in terminal.daemons():
        process.kill()
    for agent in terminal.home.glob("dev/data/*/data/agent"):  # A service with a volume has no lease to lose.
        stop_tasks(agent.parent)


@pytest.fixture(scope="module")
def shared(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Terminal]:
    """A running cluster shared by the tests that leave it intact."""
    terminal = Terminal(tmp_path_factory.mktemp("shared"))
    try:
        terminal.ok("dev", "start", "--detach")
        yield terminal
    finally:
        clean_up(terminal)


@pytest.fixture
def terminal(tmp_path: Path) -> Iterator[Terminal]:
    """A terminal without a cluster. The daemons that a test starts are killed afterwards."""
    made = Terminal(tmp_path)
    try:
        yield made
    finally:
        clean_up(made)


def test_quickstart_survives_losing_the_leader(terminal: Terminal) -> None:
    """Start a cluster, write, kill the leader, read with the same context, restart it, and stop."""
    terminal.ok("dev", "start", "--nodes", "3", "--detach")
    terminal.ok("kv", "put", "a", "1")
    status = terminal.json("dev", "status")
    assert [node["state"] for node in status["nodes"]] == ["running"] * 3
    victim = next(node for node in status["nodes"] if node["name"] == status["leader"])
    os.kill(victim["pid"], signal.SIGKILL)
    assert terminal.ok("kv", "get", "a") == b"1\n"
    assert terminal.json("dev", "status")["leader"] not in {None, victim["name"]}
    terminal.ok("dev", "restart", victim["name"].removeprefix("n"))
    nodes = terminal.json("status")["nodes"]
    assert [node["state"] for node in nodes] == ["alive"] * 3
    deadline = time.monotonic() + 30
    while len({node["applied_index"] for node in nodes}) != 1:  # The leader also writes in the background.
        assert time.monotonic() < deadline, nodes
        nodes = terminal.json("status")["nodes"]
    terminal.ok("dev", "stop")
    assert terminal.daemons() == []


@pytest.mark.nightly
def test_restarted_cluster_keeps_its_data_and_addresses(terminal: Terminal) -> None:
    """Also, --fresh discards the data, and --purge removes the files and the context."""
    terminal.ok("dev", "start", "--nodes", "1", "--detach")
    terminal.ok("kv", "put", "a", "1")
    endpoints = [node["endpoint"] for node in terminal.nodes()]
    terminal.ok("dev", "stop")
    assert [(node["state"], node["pid"]) for node in terminal.nodes()] == [("dead", None)]
    assert "--fresh" in terminal.fails(2, "dev", "start", "--nodes", "3", "--detach")
    terminal.ok("dev", "start", "--detach")
    assert [node["endpoint"] for node in terminal.nodes()] == endpoints
    assert terminal.ok("kv", "get", "a") == b"1\n"
    terminal.ok("dev", "stop")
    terminal.ok("dev", "start", "--fresh", "--nodes", "1", "--detach")
    terminal.fails(3, "kv", "get", "a")
    terminal.ok("dev", "stop", "--purge")
    assert terminal.json("context", "ls")["contexts"] == []
    assert not (terminal.home / "dev" / "data").exists()
    terminal.fails(3, "dev", "status")


@pytest.mark.nightly
def test_second_start_conflicts_and_suggests_stop(shared: Terminal) -> None:
    before = shared.nodes()
    assert "raftos dev stop" in shared.fails(4, "dev", "start", "--detach")
    assert shared.nodes() == before


@pytest.mark.nightly
def test_second_cluster_runs_under_its_own_context(shared: Terminal) -> None:
    before = shared.nodes()
    shared.ok("kv", "put", "whose", "dev")
    try:
        shared.ok("dev", "start", "--nodes", "1", "--detach", "--context", "blue")
        shared.fails(3, "kv", "get", "whose")
        assert len(shared.nodes()) == 1
        assert shared.ok("kv", "get", "whose", "--context", "dev") == b"dev\n"
    finally:
        shared.run("dev", "stop", "--purge", "--context", "blue")
    shared.ok("context", "use", "dev")
    assert shared.nodes() == before


@pytest.mark.nightly
def test_only_one_of_two_concurrent_starts_succeeds(terminal: Terminal) -> None:
    command = [*terminal.command, "dev", "start", "--nodes", "1", "--detach"]
    both = [
        subprocess.Popen(
            command, env=terminal.environment, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL
        )
        for _ in range(2)
    ]
    assert sorted(start.wait(timeout=COMMAND_TIMEOUT_S) for start in both) == [0, 4]
    assert len(terminal.daemons()) == 1


@pytest.mark.nightly
def test_a_member_is_killed_paused_resumed_and_restarted(shared: Terminal) -> None:
    pid = shared.nodes()[1]["pid"]
    assert shared.json("dev", "pause", "2")["state"] == "paused"
    assert psutil.Process(pid).status() == psutil.STATUS_STOPPED
    assert shared.states() == ["running", "paused", "running"]
    shared.ok("kv", "put", "while-paused", "1")
    assert shared.json("dev", "resume", "n2")["state"] == "running"
    assert shared.json("dev", "kill", "2")["state"] == "dead"
    assert shared.nodes()[1]["pid"] == pid
    assert "restart 2" in shared.fails(4, "dev", "pause", "2")
    assert shared.json("dev", "kill", "2")["state"] == "dead"
    assert shared.json("dev", "restart", "2")["pid"] != pid
    assert shared.states() == ["running"] * 3


@pytest.mark.nightly
def test_paused_member_stops_gracefully(terminal: Terminal) -> None:
    terminal.ok("dev", "start", "--nodes", "1", "--detach")
    terminal.ok("dev", "pause", "1")
    terminal.ok("dev", "stop")
    assert b"stopping" in terminal.ok("dev", "logs", "1")
    assert terminal.daemons() == []


@pytest.mark.nightly
@pytest.mark.parametrize("verb", [["restart", "1"], ["recover", "1", "--yes", "dev"]], ids=" ".join)
def test_slow_start_may_outlast_the_request_timeout(terminal, verb):
    """A member reads its whole log before it responds."""
    terminal.ok("dev", "start", "--nodes", "1", "--detach")
    terminal.ok("dev", "stop")
    command = [*terminal.command, "dev", *verb]
    with subprocess.Popen(command, env=terminal.environment, stderr=subprocess.PIPE) as starting:
        wait_until(
            "a daemon starts",
            lambda: any("recover" not in each.info["cmdline"] for each in terminal.daemons()),
        )
        (daemon,) = terminal.daemons()
        daemon.suspend()
        time.sleep(DEFAULT_TIMEOUT_S + 1)
        daemon.resume()
        stderr = starting.communicate(timeout=COMMAND_TIMEOUT_S)[1]
    assert starting.returncode == 0, stderr


@pytest.mark.nightly
@pytest.mark.parametrize("verb", ["kill", "pause", "resume", "restart", "logs"])
def test_invalid_member_number_is_rejected(shared: Terminal, verb: str) -> None:
    assert "members 1 to 3" in shared.fails(2, "dev", verb, "4")
    assert "numbered from 1" in shared.fails(2, "dev", verb, "one")


@pytest.mark.nightly
def test_logs_prints_the_last_lines_as_text_or_json(shared: Terminal) -> None:
    assert b"serving" in shared.ok("dev", "logs", "1", "--lines", "1000")
    lines = shared.ok("dev", "logs", "1", "--lines", "3", "-o", "json").splitlines()
    assert len(lines) == 3
    assert all("event" in json.loads(line) for line in lines)


@pytest.mark.nightly
def test_a_log_can_be_followed(shared: Terminal) -> None:
    with subprocess.Popen(
        [*shared.command, "dev", "logs", "1", "--follow", "--lines", "0"],
        env=shared.environment,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
    ) as following:
        try:
            time.sleep(1)
            shared.ok("dev", "kill", "2")
            shared.ok("dev", "restart", "2")
            time.sleep(0.5)
            following.send_signal(signal.SIGINT)
            lines, stderr = following.communicate(timeout=10)
        finally:
            following.kill()
    assert b"peer linked" in lines
    assert stderr.strip() == b""


@pytest.mark.nightly
def test_every_command_works_through_every_member(shared: Terminal) -> None:
    with socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))
        dead = f"http://127.0.0.1:{unused.getsockname()[1]}"
        for endpoint in [node["endpoint"] for node in shared.nodes()]:
            for chosen in (["--endpoint", endpoint], ["--endpoint", dead, "--endpoint", endpoint]):
                shared.ok("kv", "put", "through", endpoint, *chosen)
                assert shared.ok("kv", "get", "through", *chosen).decode() == f"{endpoint}\n"
                assert len(shared.json("status", *chosen)["nodes"]) == 3
                assert shared.json("leader", "show", *chosen)["leader"] in {"n1", "n2", "n3"}
                assert len(shared.json("node", "ls", *chosen)["nodes"]) == 3


@pytest.mark.nightly
def test_binary_values_round_trip(shared: Terminal) -> None:
    content = bytes(range(256))
    shared.ok("kv", "put", "bytes", "-", stdin=content)
    assert shared.ok("kv", "get", "bytes", "--raw") == content
    assert shared.ok("kv", "get", "bytes") == content + b"\n"
    assert "value_base64" in shared.json("kv", "get", "bytes")
    (shared.home / "file").write_bytes(content[::-1])
    shared.ok("kv", "put", "bytes", "--file", str(shared.home / "file"))
    assert shared.ok("kv", "get", "bytes", "--raw", "--stale") in {content, content[::-1]}
    shared.ok("kv", "put", "empty", "")
    assert shared.ok("kv", "get", "empty") == b"\n"


@pytest.mark.nightly
def test_expect_version_guards_put_and_del(shared: Terminal) -> None:
    """A version conflict exits with 4, and a missing key with 3."""
    written = shared.json("kv", "put", "race", "first", "--expect-version", "0")
    assert written["key"] == "race"
    assert written["version"] == 1
    shared.fails(4, "kv", "put", "race", "second", "--expect-version", "0")
    entry = shared.json("kv", "get", "race")
    assert entry == {"key": "race", "value": "first", "version": 1, "revision": written["revision"]}
    shared.fails(4, "kv", "del", "race", "--expect-version", "7")
    shared.ok("kv", "del", "race", "--expect-version", "1")
    shared.fails(3, "kv", "get", "race")
    shared.fails(3, "kv", "del", "race")


@pytest.mark.nightly
def test_keys_are_listed_and_deleted_by_prefix(shared: Terminal) -> None:
    for name in ("b", "a", "c"):
        shared.ok("kv", "put", f"list/{name}", name.upper())
    assert shared.ok("kv", "ls", "list/", "--keys-only") == b"list/a\nlist/b\nlist/c\n"
    items = shared.json("kv", "ls", "list/", "--limit", "2")["items"]
    assert [(item["key"], item["value"]) for item in items] == [("list/a", "A"), ("list/b", "B")]
    assert b"list/c" in shared.ok("kv", "ls", "list/")
    assert shared.json("kv", "del", "--prefix", "list/") == {"deleted": 3}
    assert shared.ok("kv", "ls", "list/", "--keys-only") == b""


@pytest.mark.nightly
def test_a_transaction_is_all_or_nothing(shared: Terminal) -> None:
    shared.ok("kv", "txn", "--if-version", "txn/a=0", "--put", "txn/a=1", "--put", "txn/b=x=y")
    assert shared.ok("kv", "get", "txn/b") == b"x=y\n"
    shared.fails(4, "kv", "txn", "--if-version", "txn/a=9", "--put", "txn/a=2", "--del", "txn/b")
    assert shared.ok("kv", "get", "txn/a") == b"1\n"
    document = {
        "compare": [{"key": "txn/a", "version": 1}],
        "writes": [
            {"op": "put", "key": "txn/a", "value_base64": "/w=="},
            {"op": "delete", "key": "txn/b"},
        ],
    }
    shared.ok("kv", "txn", "-", stdin=json.dumps(document).encode())
    assert shared.ok("kv", "get", "txn/a", "--raw") == b"\xff"
    shared.fails(3, "kv", "get", "txn/b")
    for wrong in (b"", b"[]", b'{"writes": [{"op": "burn", "key": "a"}]}', b'{"wirtes": []}'):
        shared.fails(2, "kv", "txn", "-", stdin=wrong)
    for usage in (["--if-version", "a"], ["--put", "a"], ["--put", "=1"], []):
        shared.fails(2, "kv", "txn", *usage)


@pytest.mark.nightly
def test_key_with_ttl_expires(shared: Terminal) -> None:
    shared.ok("kv", "put", "brief", "1", "--ttl", "0.5")
    deadline = time.monotonic() + 10
    while shared.run("kv", "get", "brief").returncode == 0:
        assert time.monotonic() < deadline
    shared.fails(3, "kv", "get", "brief")


@pytest.mark.nightly
def test_leadership_is_transferred_by_name(shared: Terminal) -> None:
    leader = shared.json("leader", "show")["leader"]
    successor = next(name for name in ("n1", "n2", "n3") if name != leader)
    assert shared.json("leader", "transfer", successor) == {"leader": successor}
    assert shared.ok("leader", "show").decode().strip() == successor
    assert "n9" in shared.fails(3, "leader", "transfer", "n9")


@pytest.mark.nightly
def test_a_node_is_shown_by_name_and_by_id(shared: Terminal) -> None:
    by_name = shared.json("node", "show", "n1")
    assert shared.json("node", "show", by_name["id"])["name"] == "n1"
    assert b"applied_index" in shared.ok("node", "show", "n1")
    assert "n1, n2, n3" in shared.fails(3, "node", "show", "n9")


@pytest.mark.nightly
def test_a_wrong_token_is_denied(shared: Terminal) -> None:
    other = Terminal(shared.home / "other")
    other.home.mkdir()
    endpoint = shared.nodes()[0]["endpoint"]
    other.fails(6, "kv", "get", "a", "--endpoint", endpoint)
    other.fails(6, "status", "--endpoint", endpoint)


@pytest.mark.nightly
def test_without_a_majority_writes_exit_5_and_stale_reads_work(terminal: Terminal) -> None:
    terminal.ok("dev", "start", "--detach")
    terminal.ok("kv", "put", "a", "1")
    for number in ("2", "3"):
        terminal.ok("dev", "kill", number)
    failed = terminal.run("kv", "put", "a", "2", "--timeout", "2", "-o", "json")
    assert failed.returncode == 5
    assert failed.stdout == b""
    assert json.loads(failed.stderr)["error"]["code"] in {"no_quorum", "outcome_unknown", "unreachable"}
    assert terminal.ok("kv", "get", "a", "--stale") == b"1\n"
    nodes = terminal.json("status")["nodes"]
    assert sorted(node["name"] for node in nodes) == ["n1", "n2", "n3"]
    assert sum(node["state"] == "alive" for node in nodes) == 1
    terminal.ok("dev", "restart", "2")
    terminal.ok("kv", "put", "a", "3")


def damage(*nodes: dict[str, Any]) -> None:
    """Corrupt the members' identity files, so that they cannot start."""
    for node in nodes:
        identity = Path(node["data_dir"]) / "identity.json"
        identity.write_text(identity.read_text().replace('"', '"x', 4))


@pytest.mark.nightly
def test_a_start_that_fails_leaves_no_process_and_the_old_context(terminal: Terminal) -> None:
    """Two of three members cannot start. The error quotes their messages and suggests a recovery."""
    terminal.ok("dev", "start", "--nodes", "3", "--detach")
    terminal.ok("dev", "stop")
    damage(*terminal.nodes()[1:])
    message = terminal.fails(1, "dev", "start", "--detach")
    assert "n2 exited during startup" in message
    assert "n3 exited during startup" in message
    assert "raftos dev recover" in message
    assert terminal.daemons() == []
    assert terminal.json("context", "ls")["current"] == "dev"


@pytest.mark.nightly
def test_majority_starts_despite_one_damaged_member(terminal: Terminal) -> None:
    """The start fails and names the member, but the others serve, and `dev rejoin` restores it."""
    terminal.ok("dev", "start", "--nodes", "3", "--detach")
    terminal.ok("kv", "put", "a", "1")
    terminal.ok("dev", "stop")
    damage(terminal.nodes()[1])
    message = terminal.fails(1, "dev", "start", "--detach")
    assert "n2 exited during startup" in message
    assert "`raftos dev rejoin 2`" in message
    assert terminal.states() == ["running", "dead", "running"]
    terminal.ok("kv", "put", "b", "2")
    terminal.ok("dev", "rejoin", "2")
    assert terminal.states() == ["running"] * 3
    assert terminal.ok("kv", "get", "a") == b"1\n"


@pytest.mark.nightly
@pytest.mark.timeout(180)
def test_rejoined_member_keeps_its_volumes(terminal: Terminal) -> None:
    terminal.ok("dev", "start", "--nodes", "3", "--detach")
    script = "echo >>$RAFTOS_VOLUME_DB/starts; exec sleep 999"
    terminal.ok("service", "run", "db", "--volume", "db", "--node", "n2", "--wait", "--", "sh", "-c", script)
    [starts] = Path(terminal.nodes()[1]["data_dir"]).glob("agent/volumes/*/data/starts")
    terminal.ok("dev", "rejoin", "2", "--yes")
    wait_until("the task starts again", lambda: starts.read_text() == "\n\n", 60)


@pytest.mark.nightly
def test_a_voter_whose_data_is_gone_is_not_started_empty(terminal: Terminal) -> None:
    """An empty voter and a lagging one could form a quorum that has lost an acknowledged write."""
    terminal.ok("dev", "start", "--nodes", "3", "--detach")
    terminal.ok("kv", "put", "a", "1")
    terminal.ok("dev", "stop")
    shutil.rmtree(terminal.nodes()[1]["data_dir"])
    message = terminal.fails(1, "dev", "start", "--detach")
    assert "n2 has lost its data" in message
    assert "`raftos dev rejoin 2`" in message
    assert terminal.states() == ["running", "dead", "running"]
    assert "`raftos dev rejoin 2`" in terminal.fails(4, "dev", "restart", "2")
    (terminal.home / "dev" / "data" / "n2" / "member.json").unlink()
    terminal.ok("dev", "rejoin", "2")
    assert terminal.ok("kv", "get", "a") == b"1\n"
    terminal.ok("dev", "stop")
    terminal.ok("dev", "start", "--detach")
    terminal.ok("dev", "kill", "2")
    shutil.rmtree(terminal.nodes()[1]["data_dir"])
    assert "`raftos dev rejoin 2`" in terminal.fails(4, "dev", "restart", "2")
    terminal.ok("dev", "stop")
    for node in terminal.nodes():
        shutil.rmtree(node["data_dir"], ignore_errors=True)
    assert "--fresh" in terminal.fails(1, "dev", "start", "--detach")
    terminal.ok("dev", "start", "--fresh", "--nodes", "1", "--detach")


@pytest.mark.nightly
def test_last_voter_cannot_be_removed(terminal: Terminal) -> None:
    """The only other member is a dead learner, so the rejection must come from the voter itself."""
    terminal.ok("dev", "start", "--nodes", "1", "--detach")
    terminal.ok("dev", "add", "--learner")
    terminal.ok("dev", "kill", "2")
    message = terminal.fails(4, "dev", "remove", "1", "--yes", "--force", "--timeout", "5")
    assert "voter" in message
    assert terminal.states() == ["running", "dead"]


@pytest.mark.nightly
def test_start_fails_cleanly_if_port_is_in_use(terminal: Terminal) -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = str(taken.getsockname()[1])
        assert port in terminal.fails(1, "dev", "start", "--nodes", "1", "--port", port, "--detach")
    assert terminal.daemons() == []


@pytest.mark.nightly
def test_in_the_foreground_ctrl_c_ends_the_whole_cluster(terminal: Terminal) -> None:
    with subprocess.Popen(
        [*terminal.command, "dev", "start", "--nodes", "3"],
        env=terminal.environment,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
    ) as foreground:
        try:
            assert foreground.stderr is not None
            wait_until("the cluster is ready", partial(_says, foreground.stderr, b"Ready for writes"))
            terminal.ok("kv", "put", "a", "1")
            terminal.ok("dev", "kill", "1")
            time.sleep(1)
            foreground.send_signal(signal.SIGINT)
            _, stderr = foreground.communicate(timeout=20)
        finally:
            foreground.kill()
    assert foreground.returncode == 0, stderr
    assert b"n1 is dead" in stderr
    assert terminal.daemons() == []


@pytest.mark.nightly
def test_a_foreground_start_ends_when_the_cluster_is_stopped_elsewhere(terminal: Terminal) -> None:
    with subprocess.Popen(
        [*terminal.command, "dev", "start", "--nodes", "1"],
        env=terminal.environment,
        stdout=subprocess.DEVNULL,
        stderr=subprocess.DEVNULL,
    ) as foreground:
        try:
            wait_until("the cluster serves reads", lambda: terminal.run("kv", "get", "a").returncode == 3)
            terminal.ok("dev", "stop")
            assert foreground.wait(timeout=10) == 0
        finally:
            foreground.kill()


@pytest.mark.nightly
def test_an_interrupted_start_leaves_no_process(terminal: Terminal) -> None:
    with subprocess.Popen(
        [*terminal.command, "dev", "start", "--detach"],
        env=terminal.environment,
        stdout=subprocess.DEVNULL,
        stderr=subprocess.DEVNULL,
    ) as starting:
        wait_until("a daemon starts", lambda: bool(terminal.daemons()))
        starting.terminate()
        assert starting.wait(timeout=20) == 130
    assert terminal.daemons() == []


def _says(stream: IO[bytes], words: bytes) -> bool:
    return words in stream.readline()


def test_added_member_runs_tasks_as_the_same_user(terminal: Terminal) -> None:
    terminal.ok("dev", "start", "--nodes", "1", "--detach")
    terminal.ok("dev", "add")
    for node in ("n1", "n2"):
        assert int(terminal.ok("task", "submit", "--wait", "--node", node, "--", "id", "-u")) == os.geteuid()


def test_revocation_names_a_member_that_is_cut_off(terminal: Terminal) -> None:
    terminal.ok("dev", "start", "--detach")
    token = json.loads(
        terminal.ok("token", "create", "--role", "user", "--policy", "unrestricted", "-o", "json")
    )["id"]
    terminal.ok("dev", "partition", "n2")
    revoked = terminal.run("token", "revoke", token, "--endpoint", "n1", "--timeout", "30s")
    assert revoked.returncode == 0
    assert b"n2 has not confirmed this" in revoked.stderr


def test_status_lists_the_etcd_endpoints(terminal: Terminal) -> None:
    terminal.ok("dev", "start", "--nodes", "1", "--etcd", "--detach")
    [node] = terminal.nodes()
    assert node["etcd_endpoint"] in terminal.ok("dev", "status").decode()
    socket.create_connection(("127.0.0.1", int(node["etcd_endpoint"].rpartition(":")[2]))).close()
    terminal.ok("dev", "add")
    assert [each["etcd_endpoint"] for each in terminal.nodes()] == [node["etcd_endpoint"], None]
