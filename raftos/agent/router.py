"""Routes log, exec, session and process requests to the node that they concern.

Whoever is asked answers for its own machine, and passes everything else on to the agent that has the answer,
as a client of that one. A request that was passed on is never passed on again, so an address that is out of
date ends in a sentence, not in a circle.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable
from typing import TypeVar

import msgspec

from raftos.agent.agent import Agent
from raftos.agent.attempts import attempt_of, run_of
from raftos.agent.exec import SESSION, Sessions
from raftos.agent.output import GAP, STDOUT, Piece
from raftos.agent.processes import ORDER, Processes
from raftos.agent.session.runtime import SessionRuntime
from raftos.client.contexts import Target
from raftos.client.core import Core
from raftos.errors import Conflict, Denied, InvalidInput, NodeDown, NotFound, RaftosError, Unavailable
from raftos.rpc import machines as verbs
from raftos.rpc import sessions as streams
from raftos.rpc.base import Given, Identity, Served, Verb
from raftos.state.command import Query
from raftos.state.domains import agents, tasks
from raftos.state.domains.sessions import SessionDetail, ShowSession

ATTEMPT_S = 2.0
"""The time another machine has; a little less than whoever asked waits."""
LIST_S = 1.0
"""The same for a list of all: it is not to wait for those that are silent."""
DOWN_S = 1.2
"""The same for a node that is marked down: it may just have returned."""
LOOK_S = 0.05
"""How often new output is looked for while somebody waits for it."""


RunErrand = Callable[[str, str, bytes, float], Awaitable[bytes]]
"""`errand(agent_id, verb, request, timeout_s)`, request and answer as msgpack."""
Answer = TypeVar("Answer")
Asked = TypeVar("Asked", bound=verbs.Relayable)
Streamed = TypeVar("Streamed", bound=streams.StreamRequest)


class NodeRouter:
    """`cluster` is a client of the cluster; `access` has the token with which machines ask each other."""

    def __init__(
        self,
        name: str,
        agent: Agent,
        cluster: Core,
        access: Target,
        *,
        runs: bool = True,
        errand: RunErrand | None = None,
    ) -> None:
        """`runs`: this machine runs commands. `errand` reaches machines that do not listen."""
        self._errand = errand
        self._name = name
        self._runs = runs
        self._agent = agent
        self._cluster = cluster
        self._access = access
        self._sessions = Sessions(agent.supervisor, agent.user)
        self._processes = Processes(name)
        self._others: dict[str, Core] = {}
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
        )

    async def close(self) -> None:
        self._sessions.close()
        for core in self._others.values():
            await core.close()

    # Other machines.

    async def _ask(self, node: str, verb: Verb[Asked, Given], wanted: Asked) -> Given:
        """Have another machine answer. Raises NotFound, Unavailable, and what that one raises."""
        if wanted.relayed:
            raise NotFound(f"this is {self._name}, not {node}; retry shortly")
        agent = await self._query(agents.Get(node), agents.Agent)
        if agent.state != "down":
            return await self._ask_at(agent, verb, wanted)
        try:
            async with asyncio.timeout(DOWN_S):
                return await self._ask_at(agent, verb, wanted)
        except (Unavailable, TimeoutError) as error:
            detail = (
                f", which stores the output of task {wanted.id},"
                if isinstance(wanted, verbs.ReadLogs)
                else ""
            )
            raise NodeDown(f"node {node}{detail} is down; try again when it is back") from error

    async def _ask_at(self, agent: agents.Agent, verb: Verb[Asked, Given], wanted: Asked) -> Given:
        wanted = msgspec.structs.replace(wanted, relayed=True)
        if not agent.endpoint:
            return await self._send(agent, verb, wanted)
        core = self._others.get(agent.endpoint)
        if core is None:
            target = msgspec.structs.replace(self._access, endpoints=(agent.endpoint,))
            core = self._others[agent.endpoint] = Core(
                target, timeout_s=ATTEMPT_S, attempt_timeout_s=ATTEMPT_S
            )
        try:
            return await core.ask(verb, wanted)
        except Unavailable as error:
            raise Unavailable(f"{agent.name} is not responding ({error.message})") from error

    async def _send(self, agent: agents.Agent, verb: Verb[Asked, Given], wanted: Asked) -> Given:
        if self._errand is None:
            raise Unavailable(f"{agent.name} has no API listener; send the request to a member")
        try:
            answer = await self._errand(agent.id, verb.name, msgspec.msgpack.encode(wanted), ATTEMPT_S)
        except Unavailable as error:
            raise Unavailable(f"{agent.name} is not responding ({error.message})") from error
        return msgspec.msgpack.decode(answer, type=verb.answer)

    async def _query(self, query: Query, kind: type[Answer]) -> Answer:
        return await self._cluster.query(query, msgspec.msgpack.Decoder(kind).decode)

    # Output of tasks.

    async def _logs(self, wanted: verbs.ReadLogs, _who: Identity, _deadline: float) -> verbs.Logs:
        until_s = time.monotonic() + wanted.wait_ms / 1000
        if wanted.node is None or wanted.attempt is None:
            task = await self._task(wanted.id)
            while wanted.attempt is None and not task.attempt:  # It waits for a node.
                over = task.state in {"succeeded", "failed", "cancelled"}
                if over or time.monotonic() >= until_s:
                    return verbs.Logs(id=wanted.id, attempt=0, node=None, pieces=[], next=0, ended=over)
                await asyncio.sleep(LOOK_S)
                task = await self._task(wanted.id)
            attempt = wanted.attempt or task.attempt
            wanted = msgspec.structs.replace(wanted, attempt=attempt, node=_node_of(task, attempt))
        assert wanted.node is not None
        if wanted.node == self._name:
            return await self._own_logs(wanted, until_s)
        return await self._ask(wanted.node, verbs.LOGS, wanted)

    async def _task(self, task_id: str) -> tasks.TaskDetail:
        """Raises NotFound, and InvalidInput for an array."""
        task = await self._query(tasks.Show(task_id), tasks.TaskDetail)
        if task.states is not msgspec.UNSET:
            raise InvalidInput(f"{task_id} has {task.count} tasks; name one of them, such as {task_id}.1")
        return task

    async def _own_logs(self, wanted: verbs.ReadLogs, until_s: float) -> verbs.Logs:
        assert wanted.attempt is not None
        output_store, run, after = self._agent.output_store, run_of(wanted.id, wanted.attempt), wanted.after
        name = self._agent.output_names.of(run)
        if wanted.tail is not None:
            after = await asyncio.to_thread(output_store.tail, name, wanted.tail)
        while True:
            # Asked before the output is read: what ends in between has its last words read the next time.
            size = None if self._agent.holds(run) else await self._final_size(wanted.id, wanted.attempt)
            over = size is not None
            pieces, following = await asyncio.to_thread(output_store.page, name, after, verbs.PAGE_BYTES)
            if pieces or over or time.monotonic() >= until_s:
                break
            await asyncio.sleep(LOOK_S)
        if size and following < size and not await asyncio.to_thread(output_store.has_more, name, following):
            pieces.append(Piece(following, 0, GAP, b"", size - following))  # Evicted, or never written.
            following = size
        return verbs.Logs(
            id=wanted.id, attempt=wanted.attempt, node=self._name,
            pieces=[shown(piece) for piece in pieces], next=following, ended=over and not pieces,
        )  # fmt: skip

    async def _final_size(self, task_id: str, attempt: int) -> int | None:
        """The recorded size of an attempt's output: 0 if there is no record, None if it has not ended."""
        task = await self._task(task_id)
        if task.attempt != attempt:
            return 0
        if task.state in {"assigned", "running"}:
            return None
        return task.usage.output_bytes if task.usage else 0

    # Commands for one machine.

    async def _execute(self, wanted: verbs.Execute, who: Identity, _deadline: float) -> verbs.Session:
        # Machines ask each other as an admin; on whose behalf, the first one says. Nobody else is believed.
        by_admin = who.may_learn_secret and (wanted.by_admin or not wanted.relayed)
        wanted = msgspec.structs.replace(wanted, by_admin=by_admin)
        if wanted.node != self._name:
            return await self._ask(wanted.node, verbs.EXECUTE, wanted)
        if not self._runs:
            raise Denied(f"{self._name} runs no commands; its setting `tasks` is false")
        if self._agent.user is None and not by_admin:
            raise Denied(
                f"commands on {self._name} run as its daemon's own user, who can read the cluster's secret; "
                "this requires the role admin"
            )
        return verbs.Session(self._name, await self._sessions.start(wanted))

    async def _write(self, wanted: verbs.Write, _who: Identity, _deadline: float) -> verbs.Written:
        if wanted.node != self._name:
            return await self._ask(wanted.node, verbs.WRITE, wanted)
        return await self._sessions.write(wanted)

    async def _read(self, wanted: verbs.Read, _who: Identity, _deadline: float) -> verbs.Execution:
        if wanted.node != self._name:
            return await self._ask(wanted.node, verbs.READ, wanted)
        return await self._sessions.read(wanted)

    async def _stop(self, wanted: verbs.Stop, _who: Identity, _deadline: float) -> verbs.Session:
        if wanted.node != self._name:
            return await self._ask(wanted.node, verbs.STOP, wanted)
        self._sessions.stop(wanted.session)
        return verbs.Session(self._name, wanted.session)

    # Sessions.

    async def _session(self, session_id: str) -> SessionDetail:
        return await self._query(ShowSession(session_id), SessionDetail)

    def _for_owner(
        self, verb: Verb[Streamed, Given], local: Callable[[SessionRuntime, Streamed], Awaitable[Given]]
    ) -> Served:
        """The first member checks the owner on every call, because a relayed call comes from that member."""

        async def handle(request: Streamed, who: Identity, _deadline: float) -> Given:
            if not (request.relayed and who.is_holder):
                if who.is_delegated:
                    raise Denied(
                        "a JWT or task credential cannot connect to a session; use a login's own token"
                    )
                session = await self._session(request.id)
                if session.principal != who.principal:
                    raise Denied(f"only its owner, {session.owner!r}, can connect to session {session.id}")
                if session.node is None or session.state in {"pending", "closed"}:
                    raise Conflict(f"session {session.id} is {session.state}")
                request = msgspec.structs.replace(request, id=session.id)
                if session.node != self._name:
                    return await self._ask(session.node, verb, request)
            return await local(self._agent.sessions.find(request.id), request)

        return verb.by(handle)

    # Processes.

    async def _list(self, wanted: verbs.ListProcesses, _who: Identity, _deadline: float) -> verbs.Processes:
        if wanted.node is not None and wanted.node != self._name:
            return await self._ask(wanted.node, verbs.PROCESSES, wanted)
        if wanted.node is not None:
            return verbs.Processes(items=await self._own_processes(wanted))
        known = (await self._query(agents.List(), agents.Agents)).items
        answers = await asyncio.gather(*(self._processes_of(agent, wanted) for agent in known))
        found = [process for answer in answers if answer is not None for process in answer]
        found.sort(key=ORDER[wanted.sort])
        silent = [agent.name for agent, answer in zip(known, answers, strict=True) if answer is None]
        return verbs.Processes(items=found, silent=silent)

    async def _processes_of(
        self, agent: agents.Agent, wanted: verbs.ListProcesses
    ) -> list[verbs.Process] | None:
        """None if the machine does not answer."""
        if agent.name == self._name:
            return await self._own_processes(wanted)
        if agent.state == "down":
            return None
        try:
            asked = msgspec.structs.replace(wanted, node=agent.name)
            async with asyncio.timeout(LIST_S):
                return (await self._ask_at(agent, verbs.PROCESSES, asked)).items
        except (RaftosError, TimeoutError):
            return None

    async def _own_processes(self, wanted: verbs.ListProcesses) -> list[verbs.Process]:
        runs = await self._agent.supervisor.pids()
        of_tasks = {pid: attempt_of(run).task for pid, run in runs.items() if not run.startswith(SESSION)}
        return await asyncio.to_thread(self._processes.list, wanted, of_tasks)


def _node_of(task: tasks.TaskDetail, attempt: int) -> str:
    """The machine of an attempt. Raises NotFound."""
    if attempt == task.attempt and task.node is not None:
        return task.node
    for each in task.attempts:
        if each.attempt == attempt:
            return each.node
    raise NotFound(f"task {task.id} has no attempt {attempt}; its latest one is {task.attempt}")


def shown(piece: Piece) -> verbs.Piece:
    if piece.stream == GAP:
        return verbs.Piece(piece.time_ms, "gap", missing_bytes=piece.missing_bytes)
    return verbs.Piece(piece.time_ms, "stdout" if piece.stream == STDOUT else "stderr", piece.data)
