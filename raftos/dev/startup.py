"""Starting a dev cluster, waiting for readiness and reporting its changes.

A cluster is up once a real write succeeds. All daemons start concurrently and are polled every 20 ms. If a
minority exits during startup, the rest keep running so that it can rejoin. Without a quorum the start fails,
quoting the last log lines. On any failure, including an interrupt, all started processes are killed and the
previous context is restored.

Probes use HTTP directly, without the client's retries and failover, because they check one specific member.
"""

from __future__ import annotations

import contextlib
import http.client
import socket
import time
import uuid
from collections.abc import Iterator
from typing import TYPE_CHECKING

import msgspec

from raftos.client import contexts
from raftos.common.progress import OnPhase
from raftos.dev import partitions, rotation
from raftos.dev.cluster import POLL_S, DevCluster, State
from raftos.dev.deadline import Deadline
from raftos.dev.logs import Follower, alarm, last_message
from raftos.dev.record import Member
from raftos.errors import NotFound, NotReady, RaftosError, StartupError
from raftos.host.ports import LOOPBACK
from raftos.security.tls import trusting
from raftos.state.db_files import COPY_NAME

if TYPE_CHECKING:
    from raftos.client import Client

PROBE_TIMEOUT_S = 0.5
HANDSHAKE_TIMEOUT_S = 5.0
"""A starting member can be slow to accept, and logs a handshake that its client abandoned as rejected."""
STATUS_TIMEOUT_S = 3.0
"""A status waits for the reports of unresponsive members."""
EXIT_CHECK_S = 0.5
"""How often to check for exited members while none of those awaited listens yet."""
LAGGARDS_S = 3.0
"""Seconds to wait for the remaining members once the cluster accepts writes."""
CATCH_UP_S = 5.0
WATCH_S = 0.25
NO_MAJORITY = (
    "no majority is left. `raftos dev logs N` shows the log of member N; if data is permanently lost, "
    "`raftos dev recover N` recovers from an intact member, and --fresh starts an empty cluster"
)


def probe(
    cluster: DevCluster,
    member: Member,
    path: str,
    post: bytes | None = None,
    status: int = 200,
    *,
    timeout_s: float = PROBE_TIMEOUT_S,
) -> bytes | None:
    """GET `path` from one member, or POST JSON to it. Return the body; None on an error or another status."""
    access = cluster.context()
    connection = connect(member, access.authority, timeout_s)
    headers = {"Authorization": f"Bearer {access.token}", "Content-Type": "application/json"}
    try:
        connection.request("POST" if post else "GET", path, post, headers)
        response = connection.getresponse()
        body = response.read()
    except (OSError, http.client.HTTPException):
        return None
    finally:
        connection.close()
    return body if response.status == status else None


def connect(member: Member, authority: str, timeout_s: float = PROBE_TIMEOUT_S) -> http.client.HTTPConnection:
    """Return a connection to one member. It is opened by the first request."""
    if not member.tls:
        return http.client.HTTPConnection(LOOPBACK, member.api_port, timeout=timeout_s)
    context = trusting(authority)
    return http.client.HTTPSConnection(LOOPBACK, member.api_port, timeout=timeout_s, context=context)


def is_ready(cluster: DevCluster, member: Member, timeout_s: float = PROBE_TIMEOUT_S) -> bool:
    return probe(cluster, member, "/readyz", timeout_s=timeout_s) is not None


class Liveness(msgspec.Struct, frozen=True):
    """The field used from the `/livez` response."""

    starting: bool = False


def _has_started(cluster: DevCluster, member: Member) -> bool:
    body = probe(cluster, member, "/livez")
    return body is not None and not msgspec.json.decode(body, type=Liveness).starting


class Leader(msgspec.Struct, frozen=True):
    """The fields used from the `/v1/leader` response."""

    leader: str
    term: int


class NodeStatus(msgspec.Struct, frozen=True):
    id: str
    name: str
    role: str | None
    state: str
    applied_index: int | None
    trouble: str | None = None


class Status(msgspec.Struct, frozen=True):
    """The fields used from the `/v1/status` response."""

    commit_index: int
    nodes: list[NodeStatus]


def partition_lines(cluster: DevCluster) -> list[str]:
    return [f"partition: {each.describe(cluster.names)}" for each in partitions.load(cluster.directory)]


def reachable_from(cluster: DevCluster, node: Member) -> list[Member]:
    """The running members that no partition separates from `node`, which may be one of them."""
    saved = partitions.load(cluster.directory)
    running = [each for each in cluster.active if cluster.state(each) == "running"]
    return [each for each in running if not partitions.are_separated(saved, node.name, each.name)]


def reaches_quorum(cluster: DevCluster, node: Member) -> bool:
    reachable = {each.name for each in reachable_from(cluster, node)}
    voters = {each.name for each in cluster.active}
    if reachable != voters and any(each.joined for each in cluster.active):
        voters -= learners_of(cluster)
    return 2 * len(reachable & voters) > len(voters)


def leader_of(cluster: DevCluster) -> str | None:
    """Return the leader's name according to the member with the highest term.

    None if it is not running, or is partitioned from the majority.
    """
    running = {member.name: member for member in cluster.members if cluster.state(member) == "running"}
    bodies = [probe(cluster, member, "/v1/leader") for member in running.values()]
    views = [msgspec.json.decode(body, type=Leader) for body in bodies if body is not None]
    newest = max(views, key=lambda view: view.term, default=None)
    if newest is None or newest.leader not in running:
        return None
    is_cut_off = partitions.load(cluster.directory) and not reaches_quorum(cluster, running[newest.leader])
    return None if is_cut_off else newest.leader


def wait_for_leader(cluster: DevCluster, timeout_s: float) -> Member:
    """Return the leader, once there is one with a quorum. Raises NotReady."""
    deadline = time.monotonic() + timeout_s
    while not ((name := leader_of(cluster)) and reaches_quorum(cluster, cluster.named(name))):
        if time.monotonic() > deadline:
            raise NotReady(f"no leader was elected within {timeout_s:g} s")
        time.sleep(POLL_S)
    return cluster.named(name)


def learners_of(cluster: DevCluster) -> set[str]:
    """Return the learners' names according to the first member that responds; empty if none does."""
    for member in cluster.members:
        if cluster.state(member) == "running" and (body := probe(cluster, member, "/v1/status")) is not None:
            nodes = msgspec.json.decode(body, type=Status).nodes
            return {node.name for node in nodes if node.role == "learner"}
    return set()


def refresh_context(cluster: DevCluster) -> None:
    """Update the endpoints in the cluster's context, without changing which context is current."""
    contexts.put(cluster.record.cluster, _context_to_store(cluster), use=False)


def _context_to_store(cluster: DevCluster) -> contexts.Context:
    """Return the dev cluster's context to save, keeping a still valid token from the first raftos release.

    That release's SDK cannot read newer tokens.
    """
    context = cluster.context()
    stored = contexts.load().contexts.get(cluster.record.cluster)
    if stored is not None and not context.authority and stored.token == cluster.secret().hex():
        return msgspec.structs.replace(context, token=stored.token)
    return context


def bring_up(
    cluster: DevCluster, first_port: int | None, timeout_s: float, on_phase: OnPhase | None = None
) -> list[Member]:
    """Start all members, wait until a write succeeds, and return the members that are not ready.

    Raises StartupError if too many exit to leave a quorum, NotReady if no member is ready or accepts a write
    in time. With `on_phase`, the timeout counts from their last progress.
    """
    rotation.update_authority(cluster)
    cluster.assign_ports(first_port)
    cluster.heal()
    before = contexts.load()
    try:
        return _bring_up(cluster, timeout_s, on_phase)
    except BaseException:  # Includes Ctrl-C: never leave part of a cluster running.
        cluster.kill(cluster.machines)
        cluster.stop(cluster.machines)  # Stops their tasks.
        # Ignore a failure to clear the saved pids, as on a full disk; stale pids are harmless.
        with contextlib.suppress(OSError):
            cluster.forget_processes()
        _restore_context(cluster.record.cluster, before)
        raise


def _bring_up(cluster: DevCluster, timeout_s: float, on_phase: OnPhase | None) -> list[Member]:
    deadline = Deadline(cluster, timeout_s, on_phase)
    for member in cluster.active:
        if not cluster.has_lost_data(member):
            cluster.spawn(member)
    contexts.put(cluster.record.cluster, _context_to_store(cluster))
    try:
        late = _not_ready(cluster, deadline, enough=1)
        if not (ready := [member for member in cluster.active if member not in late]):
            raise NotReady(
                f"no member was ready within {timeout_s:g} s; their logs are in {cluster.directory}; use "
                "--timeout to wait longer"
            )
        write_once(cluster, ready[0], deadline.at_s)
    except RaftosError as error:  # If members have exited, report that as the cause.
        if ended := exited_members(cluster):
            raise StartupError(f"{_exit_reasons(cluster, ended)}; {NO_MAJORITY}") from error
        raise
    late = _not_ready(cluster, Deadline(cluster, LAGGARDS_S), enough=len(cluster.active))
    cluster.note_begun()
    for agent in cluster.record.agents:
        cluster.start_agent(agent)
    return late


def _not_ready(cluster: DevCluster, deadline: Deadline, *, enough: int) -> list[Member]:
    """Wait until `enough` members, or all running ones, are ready; return the rest. Raises StartupError."""
    while True:
        require_quorum(cluster)
        active = cluster.active
        running = len(active) - len(exited_members(cluster))
        late = [each for each in active if not is_ready(cluster, each, _probe_timeout_s(each, deadline))]
        if len(active) - len(late) >= min(enough, running) or deadline.has_passed(late):
            return late
        # The checks above would take CPU from the starting members, so first wait with a cheaper one.
        check_at_s = min(deadline.at_s, time.monotonic() + EXIT_CHECK_S)
        time.sleep(POLL_S)
        while time.monotonic() < check_at_s and not any(
            _is_listening(cluster, each, deadline) for each in late
        ):
            time.sleep(POLL_S)


def _probe_timeout_s(starting: Member, deadline: Deadline) -> float:
    if not starting.tls:
        return PROBE_TIMEOUT_S
    left_s = deadline.at_s - time.monotonic()
    return max(PROBE_TIMEOUT_S, min(HANDSHAKE_TIMEOUT_S, left_s))


def _is_listening(cluster: DevCluster, member: Member, deadline: Deadline) -> bool:
    with socket.socket() as connection:
        connection.settimeout(_probe_timeout_s(member, deadline))
        if connection.connect_ex((LOOPBACK, member.api_port)) != 0:
            return False
        if member.tls:  # A member logs a connection without a handshake as rejected.
            context = trusting(cluster.record.authority)
            with contextlib.suppress(OSError), context.wrap_socket(connection) as secured:
                secured.unwrap()
        return True


def require_quorum(cluster: DevCluster) -> None:
    """Raise StartupError if the members that are still running cannot form a quorum.

    An exited member that joined after bootstrap may be a learner, so it is not counted as a voter.
    """
    ended = exited_members(cluster)
    voters = [each for each in cluster.active if not (each.joined and each in ended)]
    if ended and 2 * (len(cluster.active) - len(ended)) <= len(voters):
        raise StartupError(_exit_reasons(cluster, ended))


def exited_members(cluster: DevCluster) -> list[Member]:
    return [member for member in cluster.active if cluster.process(member) is None]


def require_alive(cluster: DevCluster, *members: Member) -> None:
    """Raise StartupError, suggesting a rejoin, if any of the members has exited."""
    if ended := [member for member in members if cluster.process(member) is None]:
        commands = " and ".join(f"`raftos dev rejoin {member.number}`" for member in ended)
        raise StartupError(
            f"{_exit_reasons(cluster, ended)}; if its data is damaged or it was removed, run {commands}"
        )


def _exit_reasons(cluster: DevCluster, members: list[Member]) -> str:
    """Return a message that explains why each of the members is not running."""
    return "; ".join(
        cluster.data_loss_message(member)
        if cluster.has_lost_data(member)
        else f"{member.name} exited during startup: {last_message(cluster.home(member).log_file)}"
        for member in members
    )


def write_once(cluster: DevCluster, ready: Member, deadline: float) -> None:
    """Commit a write without effect: deleting a nonexistent key still goes through the log."""
    key = f"raftos/dev/{uuid.uuid4()}"
    if probe(cluster, ready, "/v1/kv/delete", msgspec.json.encode({"key": key}), status=404) is not None:
        return
    from raftos.client import Client  # Slow to import, but it retries and fails over.

    remaining_s = max(deadline - time.monotonic(), 0.1)
    with (
        Client(cluster.endpoints, context=cluster.record.cluster, timeout_s=remaining_s) as client,
        contextlib.suppress(NotFound),
    ):
        client.kv.delete(key)


def _restore_context(own: str, before: contexts.Contexts) -> None:
    contexts.remove(own)
    names = [name for name in (own, before.current) if name in before.contexts]
    for name in names:
        contexts.put(str(name), before.contexts[str(name)])


def add_agent(cluster: DevCluster, client: Client, timeout_s: float) -> Member:
    """Start a new agent, and wait until it has registered. Raises NotReady."""
    agent = Member("", f"n{max(each.number for each in cluster.machines) + 1}", 0, 0)
    cluster.record.agents.append(agent)
    cluster.start_agent(agent)
    deadline = time.monotonic() + timeout_s
    while all(each.id != agent.id for each in client.machines.list()):
        if cluster.process(agent) is None or time.monotonic() > deadline:
            raise NotReady(
                f"{agent.name} has not registered with the cluster yet; see `raftos dev logs {agent.number}`"
            )
        time.sleep(POLL_S)
    return agent


def restart(cluster: DevCluster, node: Member, timeout_s: float, on_phase: OnPhase | None = None) -> bool:
    """Start a node's daemon again, without stopping its tasks. Return False if a member has not caught up."""
    if node in cluster.record.agents:
        cluster.stop([node], keep_tasks=True)
        cluster.start_agent(node)
        return True
    cluster.check_startable(node)
    rotation.update_authority(cluster)
    if rotation.has_old_context(cluster):
        refresh_context(cluster)
    cluster.stop([node], keep_tasks=True)
    cluster.spawn(node)
    return wait_until_back(cluster, node, timeout_s, on_phase)


def wait_until_back(
    cluster: DevCluster, member: Member, timeout_s: float, on_phase: OnPhase | None = None
) -> bool:
    """Wait until a restarted member responds, and then until it has caught up.

    Returns False if it runs but does not catch up, as without a quorum. Raises StartupError, NotReady.
    """
    deadline = Deadline(cluster, timeout_s, on_phase)
    while not _has_started(cluster, member):
        require_alive(cluster, member)
        if deadline.has_passed([member]):
            raise NotReady(f"{member.name} is running but did not respond within {timeout_s:g} s")
        time.sleep(POLL_S)
    caught_up = _catches_up(cluster, member)
    cluster.note_begun()
    # The member's daemon exits if it learns that it was removed from the cluster.
    require_alive(cluster, member)
    return caught_up


def _catches_up(cluster: DevCluster, member: Member) -> bool:
    """Return whether the member catches up within CATCH_UP_S; False immediately without a quorum.

    Raises StartupError if it exits.
    """
    if not reaches_quorum(cluster, member):
        return False
    deadline = time.monotonic() + CATCH_UP_S
    while not (caught_up := has_caught_up(cluster, member)) and time.monotonic() < deadline:
        require_alive(cluster, member)
        time.sleep(POLL_S)
    return caught_up


def working_for(cluster: DevCluster, member: Member) -> Iterator[Member]:
    """A member that is not ready, and those that must finish a snapshot before they can send it one.

    A member that cannot install a snapshot reads it at each retry, which is no progress.
    """
    if not is_ready(cluster, member) and not _reports_trouble(cluster, member):
        for each in cluster.active:
            copy = cluster.home(each).folder / "data" / "state" / COPY_NAME
            if each.name == member.name or copy.exists():
                yield each


def _reports_trouble(cluster: DevCluster, member: Member) -> bool:
    """Whether the member reports an error, according to the first other member that responds."""
    observers = [each for each in reachable_from(cluster, member) if each.name != member.name]
    for observer in observers:
        body = probe(cluster, observer, "/v1/status", timeout_s=STATUS_TIMEOUT_S)
        if body is not None:
            nodes = msgspec.json.decode(body, type=Status).nodes
            return any(node.trouble for node in nodes if node.id == member.id)
    return False


def has_caught_up(cluster: DevCluster, member: Member) -> bool:
    """Whether the member is ready, and all members that it reaches see it alive and at the commit index."""
    cluster.follow_repairs()
    running = reachable_from(cluster, member)
    return is_ready(cluster, member) and all(_sees_caught_up(cluster, each, member) for each in running)


def _sees_caught_up(cluster: DevCluster, observer: Member, member: Member) -> bool:
    if (body := probe(cluster, observer, "/v1/status")) is None:
        return False
    status = msgspec.json.decode(body, type=Status)
    return any(
        node.id == member.id and node.state == "alive" and (node.applied_index or 0) >= status.commit_index
        for node in status.nodes
    )


class Watch:
    """Yields a line for each state change, logged error and leader change until the cluster is stopped."""

    def __init__(self, cluster: DevCluster) -> None:
        self.cluster = cluster
        self.followers = [(each.name, Follower(cluster.home(each).log_file)) for each in cluster.members]
        self.states = self._states()
        self.leader = leader_of(cluster)
        self.partitions = partition_lines(cluster)

    def __iter__(self) -> Iterator[str]:
        while self._refresh():
            yield from self._changes()
            time.sleep(WATCH_S)

    def _refresh(self) -> bool:
        """Reload `cluster.json`, which other commands may change; return False if the cluster stopped."""
        try:
            self.cluster.record = DevCluster.open(self.cluster.directory).record
        except NotFound:
            return False
        return not self.cluster.is_stopped

    def _states(self) -> dict[str, State]:
        return {member.name: self.cluster.state(member) for member in self.cluster.members}

    def _changes(self) -> Iterator[str]:
        before, self.states = self.states, self._states()
        for name, state in self.states.items():
            if name not in before:
                self.followers.append((name, Follower(self.cluster.home(self.cluster.named(name)).log_file)))
            if state != before.get(name):
                yield f"{name} is {state}"
        for name, follower in self.followers:
            yield from (f"{name}: {message}" for line in follower.fresh() if (message := alarm(line)))
        if (current := partition_lines(self.cluster)) != self.partitions:
            self.partitions = current
            yield from current or ["no node is partitioned"]
        previous, self.leader = self.leader, leader_of(self.cluster)
        if self.leader != previous:
            yield f"{self.leader} is now the leader" if self.leader else "there is no leader"
