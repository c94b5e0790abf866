"""Routes log, exec, session and process requests to the node that they concern.

A node handles the requests that concern it, and relays the others to the right agent. A relayed request is
never relayed again, so an outdated address causes an error instead of a loop.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable
from typing import TypeVar

import msgspec

from raftos.agent.agent import Agent
from raftos.agent.attempts import attempt_of, run_of
from raftos.agent.exec import EXEC_PREFIX, ExecCommands
from raftos.agent.output import GAP, Piece
from raftos.agent.output_store import to_api_piece
from raftos.agent.processes import ORDER, Processes
from raftos.agent.session.runtime import SessionRuntime
from raftos.client.contexts import Target
from raftos.client.core import Core
from raftos.errors import (
    Conflict,
    Denied,
    InvalidInput,
    NodeDown,
    NotFound,
    NotReady,
    RaftosError,
    Unavailable,
    Unreachable,
)
from raftos.rpc import machines as verbs
from raftos.rpc import sessions as streams
from raftos.rpc.base import Given, Identity, Served, Verb
from raftos.state.command import Query
from raftos.state.domains import agents, services, tasks
from raftos.state.domains.sessions import SessionDetail, ShowSession

ATTEMPT_S = 2.0
"""The timeout of a relayed request; slightly shorter than the client's."""
DOWN_S = 1.2
"""The timeout of a request to a node that is marked down, which may just have come back."""
POLL_S = 0.05
"""The polling interval while a client waits for new output."""


CallAgent = Callable[[str, str, bytes, float], Awaitable[bytes]]
"""Calls an agent that has no listener: `(agent_id, verb, request, timeout_s)`, with msgpack bodies."""
ReadCopy = Callable[[verbs.ReadLogs, Callable[[], Awaitable[verbs.Logs]]], Awaitable[verbs.Logs]]
"""Reads output from its copy in the file store, or with the given function from its node."""
Result = TypeVar("Result")
RelayedRequest = TypeVar("RelayedRequest", bound=verbs.Relayable)
Streamed = TypeVar("Streamed", bound=streams.StreamRequest)


class NodeRouter:
    """Serves or relays node requests. `access` has the token that nodes use to call each other."""

    def __init__(
        self,
        name: str,
        agent: Agent,
        cluster: Core,
        access: Target,
        *,
        runs: bool = True,
        relay_call: CallAgent | None = None,
        read_copy: ReadCopy | None = None,
        avoids: Callable[[str], bool] | None = None,
    ) -> None:
        """Register the RPC handlers.

        `runs` is whether this node runs commands. `relay_call` reaches agents without a listener.
        """
        self._call_agent = relay_call
        self._read_copy = read_copy
        self._avoids = avoids
        """Whether an endpoint may lead to the cluster that this one was copied from."""
        self._name = name
        self._runs = runs
        self._agent = agent
        self._cluster = cluster
        self._access = access
        self._exec_commands = ExecCommands(agent.supervisor, agent.user)
        self._processes = Processes(name)
        self._clients: dict[str, Core] = {}
        self._is_closed = False
        agent.sessions.show = self._session
        self.served = (
            self._for_owner(streams.CONNECT, SessionRuntime.connect),
            self._for_owner(streams.READ, SessionRuntime.read),
            self._for_owner(streams.WRITE, SessionRuntime.write),
            self._for_owner(streams.DISCONNECT, SessionRuntime.disconnect),
            verbs.LOGS.by(self._logs),
            verbs.EXECUTE.by(self._execute),
            verbs.WRITE.by(self._write),
            verbs.READ.by(self._read),
            verbs.STOP.by(self._stop),
            verbs.PROCESSES.by(self._list),
            verbs.STATS.by(self._stats),
        )

    async def close(self) -> None:
        self._is_closed = True
        self._exec_commands.close()
        for core in self._clients.values():
            await core.close()

    def _require_open(self) -> None:
        """Raise NotReady if the router is closed.

        The API serves a little longer than the router, and its clients must fail over.
        """
        if self._is_closed:
            raise NotReady(f"{self._name} is stopping; retry at another member")

    # Relaying to other nodes.

    async def _relay(self, node: str, verb: Verb[RelayedRequest, Given], request: RelayedRequest) -> Given:
        """Relay a request to another node. Raises NotFound, NodeDown, Unavailable or that node's error."""
        if request.relayed:
            raise NotFound(f"this is {self._name}, not {node}; retry shortly")
        agent = await self._query(agents.Get(node), agents.Agent)
        if agent.state != "down":
            return await self._relay_to(agent, verb, request)
        try:
            async with asyncio.timeout(DOWN_S):
                return await self._relay_to(agent, verb, request)
        except (Unavailable, TimeoutError) as error:
            detail = (
                f", which stores the output of task {request.id},"
                if isinstance(request, verbs.ReadLogs)
                else ""
            )
            raise NodeDown(f"node {node}{detail} is down; try again when it is back") from error

    async def _relay_to(
        self, agent: agents.Agent, verb: Verb[RelayedRequest, Given], request: RelayedRequest
    ) -> Given:
        """Send a request to an agent's listener, or through its heartbeats if it has none."""
        self._require_open()
        request = msgspec.structs.replace(request, relayed=True)
        if not agent.endpoint:
            return await self._send(agent, verb, request)
        if self._avoids and self._avoids(agent.endpoint):
            raise Unavailable(f"{agent.name} has not registered its address since the cluster moved")
        core = self._clients.get(agent.endpoint)
        if core is None:
            target = msgspec.structs.replace(self._access, endpoints=(agent.endpoint,))
            core = self._clients[agent.endpoint] = Core(
                target, timeout_s=ATTEMPT_S, attempt_timeout_s=ATTEMPT_S
            )
        try:
            return await core.ask(verb, request)
        except Unreachable as error:  # Its text is about a whole cluster.
            raise Unavailable(f"{agent.name} is not responding at {agent.endpoint}") from error
        except Unavailable as error:
            raise Unavailable(f"{agent.name} is not responding ({error.message})") from error

    async def _send(
        self, agent: agents.Agent, verb: Verb[RelayedRequest, Given], request: RelayedRequest
    ) -> Given:
        """Send a request to an agent without a listener, inside a heartbeat response."""
        if self._call_agent is None:
            raise Unavailable(f"{agent.name} has no API listener; send the request to a member")
        try:
            response = await self._call_agent(agent.id, verb.name, msgspec.msgpack.encode(request), ATTEMPT_S)
        except Unavailable as error:
            raise Unavailable(f"{agent.name} is not responding ({error.message})") from error
        return msgspec.msgpack.decode(response, type=verb.answer)

    async def _query(self, query: Query, kind: type[Result]) -> Result:
        """Query the cluster's state, and decode the response as `kind`."""
        self._require_open()
        return await self._cluster.query(query, msgspec.msgpack.Decoder(kind).decode)

    # Serving requests for task output.

    async def _logs(self, request: verbs.ReadLogs, _who: Identity, _deadline: float) -> verbs.Logs:
        """Serve a page of a task's output, from the file store's copy or from the node that ran it."""
        until_s = time.monotonic() + request.wait_ms / 1000
        if request.node is None or request.attempt is None:
            task = await self._task(request.id)
            # Wait until the task is assigned to a node, and so has a first attempt.
            while request.attempt is None and not task.attempt:
                over = task.state in {"succeeded", "failed", "cancelled"}
                if over or time.monotonic() >= until_s:
                    return verbs.Logs(id=request.id, attempt=0, node=None, pieces=[], next=0, ended=over)
                await asyncio.sleep(POLL_S)
                task = await self._task(request.id)
            attempt = request.attempt or task.attempt
            request = msgspec.structs.replace(request, attempt=attempt, node=_node_of(task, attempt))
        if self._read_copy is None or request.relayed:
            return await self._node_logs(request, until_s)
        return await self._read_copy(request, lambda: self._node_logs(request, until_s))

    async def _node_logs(self, request: verbs.ReadLogs, until_s: float) -> verbs.Logs:
        """Read a page of output from the node that the request names, which may be this one."""
        assert request.node is not None
        if request.node == self._name:
            return await self._own_logs(request, until_s)
        return await self._relay(request.node, verbs.LOGS, request)

    async def _task(self, task_id: str) -> tasks.TaskDetail:
        """Look up one task. Raises NotFound, or InvalidInput if the id names an array of tasks."""
        task = await self._query(tasks.Show(task_id), tasks.TaskDetail)
        if task.states is not msgspec.UNSET:
            raise InvalidInput(f"{task_id} has {task.count} tasks; name one of them, such as {task_id}.1")
        return task

    async def _own_logs(self, request: verbs.ReadLogs, until_s: float) -> verbs.Logs:
        """Read a page of output that this node stores, waiting for some until `until_s`."""
        assert request.attempt is not None
        output_store = self._agent.output_store
        run = run_of(request.id, request.attempt)
        after = request.after
        name = self._agent.output_names.of(run)
        if request.tail is not None:
            after = await asyncio.to_thread(output_store.tail, name, request.tail)
        while True:
            # Check for the end before reading, so that output printed just before the end is not missed.
            size = None if self._agent.holds(run) else await self._final_size(request.id, request.attempt)
            over = size is not None
            pieces, following = await asyncio.to_thread(output_store.page, name, after, verbs.PAGE_BYTES)
            if pieces or over or time.monotonic() >= until_s:
                break
            await asyncio.sleep(POLL_S)
        if size and following < size and not await asyncio.to_thread(output_store.has_more, name, following):
            # The rest of the output was evicted or never written, so report it as a gap.
            pieces.append(Piece(following, 0, GAP, b"", size - following))
            following = size
        return verbs.Logs(
            id=request.id, attempt=request.attempt, node=self._name,
            pieces=[to_api_piece(piece) for piece in pieces], next=following, ended=over and not pieces,
        )  # fmt: skip

    async def _final_size(self, task_id: str, attempt: int) -> int | None:
        """The recorded size of an attempt's output: 0 if there is no record, None if it has not ended."""
        task = await self._task(task_id)
        if task.attempt != attempt:
            return 0
        if task.state in {"assigned", "running"}:
            return None
        return task.usage.output_bytes if task.usage else 0

    # Serving `raftos exec` requests.

    async def _execute(self, request: verbs.Execute, caller: Identity, _deadline: float) -> verbs.Session:
        """Start a `raftos exec` command here if the caller may, or relay the request to its node."""
        # A request relayed between nodes is authenticated as an admin, whichever client sent it. So the
        # node that the client contacted sets `by_admin` if the client is an admin, and the flag is trusted
        # only if the sender is an admin.
        by_admin = caller.may_learn_secret and (request.by_admin or not request.relayed)
        request = msgspec.structs.replace(request, by_admin=by_admin)
        if request.node != self._name:
            return await self._relay(request.node, verbs.EXECUTE, request)
        if not self._runs:
            raise Denied(f"{self._name} runs no commands; its setting `tasks` is false")
        if self._agent.user is None and not by_admin:
            raise Denied(
                f"commands on {self._name} run as its daemon's own user, who can read the cluster's secret; "
                "this requires the role admin"
            )
        return verbs.Session(self._name, await self._exec_commands.start(request))

    async def _write(self, request: verbs.Write, _who: Identity, _deadline: float) -> verbs.Written:
        """Write to the stdin of an `exec` command, on the node that runs it."""
        if request.node != self._name:
            return await self._relay(request.node, verbs.WRITE, request)
        return await self._exec_commands.write(request)

    async def _read(self, request: verbs.Read, _who: Identity, _deadline: float) -> verbs.Execution:
        """Read the next page of an `exec` command's output, from the node that runs it."""
        if request.node != self._name:
            return await self._relay(request.node, verbs.READ, request)
        return await self._exec_commands.read(request)

    async def _stop(self, request: verbs.Stop, _who: Identity, _deadline: float) -> verbs.Session:
        """Stop an `exec` command, on the node that runs it."""
        if request.node != self._name:
            return await self._relay(request.node, verbs.STOP, request)
        self._exec_commands.stop(request.session)
        return verbs.Session(self._name, request.session)

    # Serving requests for interactive sessions.

    async def _session(self, session_id: str) -> SessionDetail:
        return await self._query(ShowSession(session_id), SessionDetail)

    def _for_owner(
        self, verb: Verb[Streamed, Given], local: Callable[[SessionRuntime, Streamed], Awaitable[Given]]
    ) -> Served:
        """Build an RPC handler that admits only a session's owner, checked before any relaying."""

        async def handle(request: Streamed, caller: Identity, _deadline: float) -> Given:
            if not (request.relayed and caller.is_holder):
                if caller.is_delegated:
                    raise Denied(
                        "a JWT or task credential cannot connect to a session; use a login's own token"
                    )
                session = await self._session(request.id)
                if session.principal != caller.principal:
                    raise Denied(f"only its owner, {session.owner!r}, can connect to session {session.id}")
                if session.node is None or session.state in {"pending", "closed"}:
                    raise Conflict(f"session {session.id} is {session.state}")
                request = msgspec.structs.replace(request, id=session.id)
                if session.node != self._name:
                    return await self._relay(session.node, verb, request)
            return await local(self._agent.sessions.find(request.id), request)

        return verb.by(handle)

    # Listing the processes of nodes.

    async def _nodes(self) -> list[agents.Agent]:
        return await agents.list_all(lambda page: self._query(page, agents.Agents))

    async def _list(self, request: verbs.ListProcesses, _who: Identity, _deadline: float) -> verbs.Processes:
        """List the processes of one node, or of all nodes that respond."""
        if request.node is not None and request.node != self._name:
            return await self._relay(request.node, verbs.PROCESSES, request)
        if request.node is not None:
            return verbs.Processes(items=await self._own_processes(request))
        known = await self._nodes()
        alive = [agent for agent in known if agent.state != "down" or agent.name == self._name]
        responses = await asyncio.gather(*(self._processes_of(agent, request) for agent in alive))
        listed = {agent.name: each for agent, each in zip(alive, responses, strict=True) if each is not None}
        found = sorted((process for each in listed.values() for process in each), key=ORDER[request.sort])
        silent = [agent.name for agent in known if agent.name not in listed]
        return verbs.Processes(items=found, silent=silent)

    async def _stats(self, request: verbs.GetStats, _who: Identity, _deadline: float) -> verbs.ServiceStats:
        """Return the CPU and memory use of each instance of a service."""
        service = await self._query(services.ShowService(request.name), services.ServiceDetail)
        nodes = {each.node for each in service.instances}
        wanted = verbs.ListProcesses(limit=10_000)
        known = [each for each in await self._nodes() if each.name in nodes]
        by_task: dict[str | None, list[verbs.Process]] = {}
        for response in await asyncio.gather(*(self._processes_of(agent, wanted) for agent in known)):
            for process in response or ():
                by_task.setdefault(process.task, []).append(process)
        items = [
            verbs.InstanceStats(each.id, sum(p.cpu_percent for p in own), sum(p.memory_bytes for p in own))
            for each in service.instances
            if (own := by_task.get(each.id))
        ]
        return verbs.ServiceStats(items)

    async def _processes_of(
        self, agent: agents.Agent, request: verbs.ListProcesses
    ) -> list[verbs.Process] | None:
        """Return the processes of one node; None if it is down or does not respond."""
        if agent.name == self._name:
            return await self._own_processes(request)
        if agent.state == "down":
            return None
        try:
            relayed = msgspec.structs.replace(request, node=agent.name)
            return (await self._relay_to(agent, verbs.PROCESSES, relayed)).items
        except RaftosError:
            return None

    async def _own_processes(self, request: verbs.ListProcesses) -> list[verbs.Process]:
        """List this host's processes, each with the task that it belongs to."""
        runs = await self._agent.supervisor.pids()
        of_tasks = {pid: attempt_of(run).task for pid, run in runs.items() if not run.startswith(EXEC_PREFIX)}
        return await asyncio.to_thread(self._processes.list, request, of_tasks)


def _node_of(task: tasks.TaskDetail, attempt: int) -> str:
    """Return the name of the node that ran an attempt. Raises NotFound."""
    if attempt == task.attempt and task.node is not None:
        return task.node
    for each in task.attempts:
        if each.attempt == attempt:
            return each.node
    raise NotFound(f"task {task.id} has no attempt {attempt}; its latest one is {task.attempt}")
