"""Plans the next steps of services, from the replicated state and the latest heartbeats. No I/O.

An **outdated** instance has an old version or is on a draining node. It is retired only when enough **ready**
instances (current, and healthy for `min_healthy_ms`) take its place. A quarter of the instances, at least
one, are replaced at a time. All progress is in the replicated state, so a new leader continues a rollout.

A rollout is complete once every new instance has been healthy for `WATCH_MS`, and the old ones have ended.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Sequence

from raftos.rpc.agents import InstanceReport
from raftos.scheduler.heartbeats import HeartbeatTracker
from raftos.scheduler.nodes import Node, can_take
from raftos.scheduler.services.autoscaler import Autoscaler
from raftos.scheduler.services.capacity import Capacity
from raftos.scheduler.services.transfers import plan_transfer, users_of
from raftos.scheduler.services.view import Instance, ServiceView
from raftos.state.command import Command
from raftos.state.domains.services.records import BeforeTask
from raftos.state.domains.services.steps import (
    ACTIVE,
    EndBefore,
    EndRollout,
    Launch,
    MarkInstance,
    PinImage,
    Reap,
    Retire,
    RunBefore,
    SetStatus,
)
from raftos.state.domains.tasks import (
    NUMBER_BITS,
    PENDING,
    RUNNING,
    STOPPING,
    SUCCEEDED,
    Assign,
    Assignment,
    Lose,
    name_of,
)
from raftos.state.domains.transfers import Transfer

MAX_BACKOFF_MS = 60_000
MOVE_PENDING_AFTER_MS = 5_000
BLOCKED_AFTER_MS = 3_000
WATCH_MS = 10_000
MAX_LAUNCHES = 100
"""The maximum number of instances launched for one service in one planning round."""


def backoff_ms(failures: int) -> int:
    """The pause after this many failures in a row: none, then 1 s, doubling up to a minute."""
    return 0 if failures < 2 else min(1_000 << min(failures - 2, 10), MAX_BACKOFF_MS)


class ServicePlanner:
    """The planner of one leader's term."""

    def __init__(self, tracker: HeartbeatTracker, term: int) -> None:
        self._tracker = tracker
        self._term = term
        self._autoscalers: dict[str, Autoscaler] = {}

    def plan(
        self,
        services: Collection[ServiceView],
        now_ms: int,
        transfers: Sequence[Transfer] = (),
        names: Iterable[str] | None = None,
    ) -> list[Command]:
        """Plan the transfers, their services, and the named services; by default all."""
        capacity = Capacity(self._tracker.cache, services)
        reports = self._tracker.instance_reports()
        managed = {each.record.name: each for each in services if each.record.settings.mode != "external"}
        users = users_of(transfers, services)
        chosen = {*(managed if names is None else names), *(each.record.name for each in users.values())}
        self._autoscalers = {name: each for name, each in self._autoscalers.items() if name in managed}
        commands: list[Command] = []
        self._update_holds(managed, chosen)
        for transfer in transfers:
            commands += plan_transfer(
                transfer, users.get(transfer.id), self._tracker, capacity, self._term, now_ms
            )
        for name in sorted(chosen & managed.keys()):
            commands += _Round(managed[name], self._tracker, capacity, self._term, now_ms).plan(
                reports, self._autoscalers.setdefault(name, Autoscaler())
            )
        return commands

    def _update_holds(self, services: dict[str, ServiceView], chosen: set[str]) -> None:
        """Keep one hold for each instance that a service is missing, the newest first.

        Those of instances that still run are released, and secured again whenever their service is planned.
        """
        cache = self._tracker.cache
        cache.instances = {
            each.task: name for name, service in services.items() for each in service.instances
        }
        established = (service for service in services.values() if service.record.stable)
        cache.ready.replacements = sorted(
            each.task for service in established for each in service.instances if each.task_state == PENDING
        )
        holds = [
            (task, node, hold.service) for node, held in cache.holds.items() for task, hold in held.items()
        ]
        kept: Counter[str] = Counter()
        for task, node, name in sorted(holds, reverse=True):
            service = services.get(name)
            if service and name not in chosen:
                continue
            if (
                service
                and not service.suspended
                and cache.nodes[node].alive
                and not cache.nodes[node].draining
                and task not in cache.places
                and can_take(cache.nodes[node], service.footprint.demand)
            ):
                placed = sum(each.phase in ACTIVE and each.task in cache.places for each in service.instances)
                kept[name] += 1
                if placed + kept[name] <= service.record.desired:
                    continue
            cache.release_hold(node, task)


class _Round:
    """One round for one service."""

    def __init__(
        self, service: ServiceView, tracker: HeartbeatTracker, capacity: Capacity, term: int, now_ms: int
    ) -> None:
        self._service = service
        self._record = record = service.record
        self._settings = record.settings
        self._tracker = tracker
        self._capacity = capacity
        self._now_ms = now_ms
        self._term = term
        self._head = (record.name, term, record.revision)
        """The first fields of every step."""
        self._eligible = capacity.eligible(service.footprint)
        node = tracker.cache.nodes.get(
            next((each.node for each in service.volumes if each.state != "new"), "")
        )
        self._stays_on_drained = False
        """A volume cannot leave by itself, so an operator's drain does not apply to its service."""
        if node and node.alive and node.draining and not node.is_shutting_down:
            self._stays_on_drained = True
            self._eligible = [node] if can_take(node, service.footprint.demand) else []
        service.has_nodes = bool(self._eligible)
        self._launches = 0
        self._waits_for = ""
        self._commands: list[Command] = []

    def plan(self, reports: dict[int, InstanceReport], autoscaler: Autoscaler) -> list[Command]:
        record = self._record
        instances = self._service.instances
        self._observe_all(reports)
        if any(
            isinstance(each, Reap | EndBefore) or (isinstance(each, Retire) and each.failure)
            for each in self._commands
        ):
            return self._commands  # The backoff and the rollout depend on the outcome.
        desired = self._desired(reports, autoscaler)
        if failure := self._rollout_failure(desired):
            return [*self._commands, EndRollout(*self._head, failure)]
        if record.stopped:
            self._reconcile(instances, 0, [])
        elif self._service.is_locked:
            self._pause_for_transfer()
        elif len({each.node for each in self._service.volumes} - {""}) > 1:
            self._waits_for = "all its volumes to be imported on one node"
        elif record.target and self._settings.mode == "every_node":
            self._reconcile_nodes()
        elif record.target:
            self._reconcile(instances, desired, self._eligible)
        if record.fallback is not None:
            self._prepare(desired)
        elif record.rollout.state in {"running", "failed"} and self._has_rolled_out(desired):
            self._commands.append(EndRollout(*self._head))
        if self._service.suspended and not record.stopped:
            self._waits_for = f"an owner who may run tasks; {self._service.suspended}"
        if (self._waits_for, desired) != (record.waits_for, record.desired):
            self._commands.append(SetStatus(*self._head, self._waits_for, desired))
        return self._commands

    def _pause_for_transfer(self) -> None:
        """Stop the instance. Its room stays held, which a new leader has to do again."""
        service = self._service
        cache = self._tracker.cache
        self._reconcile(service.instances, 0, [])
        self._waits_for = "the export, import or move of its volume"
        held = {hold.service for node in self._eligible for hold in cache.holds.get(node.name, {}).values()}
        if (
            self._eligible
            and self._record.desired
            and not service.instances
            and self._record.name not in held
        ):
            self._capacity.secure(service, self._eligible, -self._record.revision, None)

    def _observe_all(self, reports: dict[int, InstanceReport]) -> None:
        if self._has_worker_finished():
            self._commands.append(EndRollout(*self._head))
        for instance in self._service.instances:
            self._observe(instance, reports.get(instance.task))
        if (before := self._record.before) is not None:
            self._observe_before(before, reports.get(before.task))

    def _observe_before(self, before: BeforeTask, report: InstanceReport | None) -> None:
        self._pin(before.version, report)
        if (self._service.before_state or 0) > STOPPING:
            self._commands.append(EndBefore(*self._head, before.task))

    def _prepare(self, desired: int) -> None:
        """Run the `before` command that the current version is waiting for."""
        record = self._record
        if record.rollout.state != "running" or not desired:
            return
        if record.before is not None:
            queue = self._tracker.cache.queues.get(record.before.task >> NUMBER_BITS)
            blocker = f", which waits for {queue.explained}" if queue and queue.explained else ""
            self._waits_for = f"its --before command, task {name_of(record.before.task)}{blocker}"
        elif not self._service.suspended:
            self._commands.append(RunBefore(*self._head))

    def _has_worker_finished(self) -> bool:
        """Whether an instance of the version being rolled out exited with 0 after `min_healthy_ms`.

        That completes the rollout, because a worker that exits regularly may never run for `WATCH_MS`.
        """
        record = self._record
        has_failed = record.failure is not None and record.failure.version == record.version
        if record.rollout.state != "failed" and (record.rollout.state != "running" or has_failed):
            return False
        return any(
            (each.version, each.phase, each.task_state) == (record.version, "healthy", SUCCEEDED)
            and each.since_ms - each.phase_since_ms >= self._settings.min_healthy_ms
            for each in self._service.instances
        )

    def _has_rolled_out(self, desired: int) -> bool:
        instances = self._service.instances
        if any(each.phase not in ACTIVE and self._node(each).alive for each in instances):
            return False
        watched = [each for each in instances if self._now_ms - each.since_ms >= WATCH_MS]
        return 0 < desired <= sum(map(self._is_ready, watched))

    # One instance

    def _node(self, instance: Instance) -> Node:
        return self._tracker.cache.nodes.get(instance.node) or Node(instance.node)

    def _is_serving(self, instance: Instance) -> bool:
        return instance.phase == "healthy" and instance.task_state == RUNNING and self._node(instance).alive

    def _is_current(self, instance: Instance) -> bool:
        may_stay = self._stays_on_drained or not self._node(instance).draining
        return instance.version == self._record.target and may_stay

    def _is_ready(self, instance: Instance) -> bool:
        has_settled = self._now_ms - instance.since_ms >= self._settings.min_healthy_ms
        return has_settled and self._is_current(instance) and self._is_serving(instance)

    def _retire(self, instance: Instance, failure: str = "") -> None:
        self._commands.append(Retire(*self._head, instance.task, instance.phase, failure))
        instance.phase = "stopping"

    def _observe(self, instance: Instance, report: InstanceReport | None) -> None:
        """Act on what happened to an instance, whatever the desired count is."""
        if report is not None:
            self._note_start(instance, report)
        settings = self._settings
        age_ms = self._now_ms - instance.since_ms
        if instance.task_state > STOPPING:
            self._commands.append(Reap(*self._head, instance.task))
        elif instance.task_state < RUNNING:
            if self._should_move(instance, age_ms):
                self._retire(instance)
            elif self._stays_on_drained:
                self._assign(instance)
        elif not self._node(instance).alive:
            is_due = (
                instance.phase not in ACTIVE
                or self._tracker.silent_ms(instance.node) >= settings.replace_after_ms
            )
            if is_due and settings.mode != "singleton":  # Only the end of its lease may lose a singleton.
                self._commands.append(Lose(self._term, instance.node, ((instance.task, instance.attempt),)))
        elif instance.phase == "draining":
            if age_ms >= settings.drain_ms:
                self._retire(instance)
        elif (
            instance.phase in ACTIVE
            and instance.footprint.has_volumes
            and self._node(instance).is_shutting_down
        ):
            self._retire(instance)  # It cannot move, and would be killed with its node.
        elif instance.phase in ACTIVE and report is not None and not report.is_preparing:
            self._observe_health(instance, report, age_ms)

    def _observe_health(self, instance: Instance, report: InstanceReport, age_ms: int) -> None:
        deadline_ms = self._settings.healthy_deadline_ms
        if report.healthy != (instance.phase == "healthy") or (report.detail and not instance.detail):
            self._commands.append(MarkInstance(*self._head, instance.task, report.healthy, report.detail))
            if report.healthy or instance.phase == "healthy":
                instance.phase = "healthy" if report.healthy else "unhealthy"
                instance.since_ms = self._now_ms
        elif not report.healthy and age_ms >= deadline_ms and not self._service.suspended:
            self._retire(instance, f"not healthy within {deadline_ms / 1000:g} s: {report.detail}")

    def _assign(self, instance: Instance) -> None:
        """Place an instance on a drained node, which the scheduler does not consider."""
        cache = self._tracker.cache
        node = self._node(instance)
        queue = cache.queues.get(instance.task >> NUMBER_BITS)
        if queue and queue.placeable() and node.room.count(queue) and node.rests_until_ms <= self._now_ms:
            share = cache.shares[queue.principal]
            if share.allowance(queue.demand, share.held):
                self._commands.append(Assign(self._term, (Assignment(node.name, (instance.task,)),)))

    def _note_start(self, instance: Instance, report: InstanceReport) -> None:
        """Count an instance's deadlines from the start of its program, and pin the image that it got."""
        if instance.phase == "starting" and (report.is_preparing or report.running_ms is not None):
            instance.since_ms = max(instance.since_ms, self._now_ms - (report.running_ms or 0))
        if instance.version == self._record.target:
            self._pin(instance.version, report)

    def _pin(self, version: int, report: InstanceReport | None) -> None:
        if report and report.image and report.image.is_valid and version in self._service.unpinned:
            self._commands.append(PinImage(*self._head, version, report.image))

    def _should_move(self, instance: Instance, age_ms: int) -> bool:
        """Whether an instance that has not started should give up its node."""
        others = [node for node in self._eligible if node.name != instance.node]
        if len(others) == len(self._eligible):
            return True
        if (queue := self._tracker.cache.queues.get(instance.task >> NUMBER_BITS)) and queue.explained:
            self._waits_for = queue.explained  # A missing secret, for example: no other node would help.
            return False
        if age_ms < MOVE_PENDING_AFTER_MS or self._settings.mode == "every_node":
            return False
        footprint = self._service.footprint
        capacity = self._capacity
        is_blocked = instance.task_state == PENDING or min(self._node(instance).free.values(), default=0) < 0
        return is_blocked and any(
            capacity.has_room(node, footprint) and capacity.can_start_now(node, self._service, self._now_ms)
            for node in others
        )

    # The whole service

    def _desired(self, reports: dict[int, InstanceReport], autoscaler: Autoscaler) -> int:
        record = self._record
        scale = self._settings.autoscale
        if record.stopped:
            return 0
        if self._settings.mode == "every_node":
            return len(self._eligible)
        if scale is None:
            return record.desired
        reserved = self._service.footprint.demand.needs["cpu"] or 1
        # An overloaded instance fails its check, and is the best reason to scale up.
        running = [each for each in self._service.instances if each.phase in {"healthy", "unhealthy"}]
        samples = (reports.get(each.task) for each in running if self._node(each).alive)
        percents = [
            100 * each.cpu / reserved for each in samples if each is not None and each.cpu is not None
        ]
        return autoscaler.replicas(scale, record.desired, percents, self._now_ms)

    def _rollout_failure(self, desired: int) -> str:
        record = self._record
        settings = self._settings
        if (
            record.rollout.state != "running"
            or record.stopped
            or self._service.is_locked
            or not (desired or settings.mode == "every_node")
        ):
            return ""
        if (failure := record.failure) is not None and failure.version == record.version:
            subject = "instance" if record.fallback is None else "the --before command in task"
            return f"{subject} {failure.task} failed: {failure.reason}"
        if (self._service.before_state or 0) >= RUNNING:  # Its time limit is the deadline.
            return ""
        current = [each for each in self._service.instances if each.version == record.version]
        for instance in current:
            if instance.phase == "unhealthy":
                return f"an instance on {instance.node} became unhealthy"
        idle_ms = self._now_ms - self._service.progressed_ms
        if idle_ms < self._service.rollout_timeout_ms:
            return ""
        if 0 < desired <= sum(map(self._is_ready, current)):
            return ""
        return f"no progress for {idle_ms // 1000} s" + (
            record.waits_for and f", waiting for {record.waits_for}"
        )

    def _reconcile_nodes(self) -> None:
        """Keep one instance on each eligible node, and update a quarter of the nodes at a time."""
        by_node: defaultdict[str, list[Instance]] = defaultdict(list)
        for instance in self._service.instances:
            by_node[instance.node].append(instance)
        untouched = []
        changing = 0
        for node in self._eligible:
            instances = by_node.pop(node.name, [])
            if instances and all(self._is_serving(each) and not self._is_current(each) for each in instances):
                untouched.append((node, instances))
            else:
                changing += not any(map(self._is_ready, instances))
                self._reconcile(instances, 1, [node])
        at_once = min(max(1, len(self._eligible) // 4), self._settings.max_unavailable or len(self._eligible))
        for node, instances in untouched[: max(0, at_once - changing)]:
            self._reconcile(instances, 1, [node])
        # A node that a failing version or a revoked owner excludes keeps its instance.
        is_final = self._record.target == self._record.stable and not self._service.suspended
        for instances in by_node.values():
            node = self._node(instances[0])
            if node.draining or (node.alive and is_final):
                self._reconcile(instances, 0, [])
        if not self._eligible:
            self._waits_for = self._capacity.obstacle(self._service.footprint)

    def _reconcile(self, instances: list[Instance], desired: int, nodes: list[Node]) -> None:
        """Move these instances one step towards `desired` current ones on these nodes."""
        if self._service.volumes:  # An automatic rollback can return to a volume with a higher count.
            desired = min(desired, 1)
        active = [each for each in instances if each.phase in ACTIVE]
        current = self._trim([each for each in active if self._is_current(each)], desired)
        ready = sum(map(self._is_ready, current))
        outdated = [each for each in active if not self._is_current(each)]
        outdated = self._trim(outdated, min(desired - ready, sum(map(self._is_serving, outdated))))
        if self._service.suspended or not desired:
            return
        if (self._settings.mode == "singleton" or self._service.volumes) and instances:
            if not current:
                self._stop_first(instances[0], self._with_room_after(instances[0], nodes))
            elif self._stays_on_drained and current[0].task_state == RUNNING:
                self._waits_for = f"`raftos volume move`, because {current[0].node} is draining"
            return
        count = desired - len(current) - max(0, len(outdated) - max(1, desired // 4))
        launches = self._launches
        if len(current) == desired or self._launch(count, current, outdated, nodes):
            blocked = [self._node(each) for each in current if self._waits_for_tasks(each)]
            if not blocked or self._waits_for:
                return
            self._waits_for = f"room on {blocked[0].name}, which is busy with tasks or reserved for them"
            old = {each.node: each for each in reversed(instances) if not self._is_current(each)}
            in_the_way = [each for each in old.values() if any(each.node == node.name for node in blocked)]
        else:
            self._waits_for = self._obstacle()
            names = {node.name for node in nodes}
            in_the_way = [each for each in instances if each.node in names and not self._is_current(each)]
        if in_the_way and not self._settings.max_unavailable:
            self._waits_for += "; --max-unavailable 1 would stop an old instance first"
            return
        chosen = [each for each in in_the_way if each.phase not in ACTIVE]
        if launches == self._launches and all(each.phase in ACTIVE for each in instances):
            chosen = in_the_way[: max(0, ready + len(outdated) - desired + self._settings.max_unavailable)]
        for instance in chosen:
            self._stop_first(instance, [self._node(instance)])

    def _waits_for_tasks(self, instance: Instance) -> bool:
        return instance.task_state < RUNNING and self._now_ms - instance.phase_since_ms >= BLOCKED_AFTER_MS

    def _with_room_after(self, old: Instance, nodes: list[Node]) -> list[Node]:
        usable = (node for node in nodes if node.rests_until_ms <= self._now_ms)
        return [node for node in usable if self._capacity.has_room(node, self._service.footprint, old)]

    def _stop_first(self, old: Instance, nodes: list[Node]) -> None:
        """Secure the room for an instance's successor on one of these nodes, and then retire the instance."""
        if not nodes:
            self._waits_for = self._obstacle()
        elif old.task in self._tracker.cache.places:
            if obstacle := self._capacity.secure(self._service, nodes, old.task, old):
                self._waits_for = obstacle
            elif old.phase in ACTIVE:
                self._retire(old)

    def _obstacle(self) -> str:
        for volume in (each for each in self._service.volumes if each.node):
            node = self._tracker.cache.nodes.get(volume.node) or Node(volume.node)
            if not node.alive or (node.draining and not self._stays_on_drained):
                state = "draining" if node.alive else "down" if node.is_known else "not in the cluster"
                return f"the node {volume.node}, which has the volume {volume.name} and is {state}"
        return self._capacity.obstacle(self._service.footprint)

    def _domain(self, node: Node) -> str:
        return node.labels.get(self._settings.spread, "")

    def _trim(self, instances: list[Instance], count: int) -> list[Instance]:
        """Retire all but `count`, and return those: serving ones, spread as widely as possible."""
        if len(instances) <= count:
            return instances
        seen: Counter[tuple[bool, str]] = Counter()
        ranks = {}
        for instance in instances:
            key = (not self._is_serving(instance), self._domain(self._node(instance)))
            ranks[instance.task] = (key[0], instance.version != self._record.stable, seen[key])
            seen[key] += 1
        ordered = sorted(instances, key=lambda each: ranks[each.task])
        for instance in ordered[count:]:
            self._retire(instance)
        return ordered[:count]

    def _launch(
        self, count: int, beside: list[Instance], outdated: list[Instance], nodes: list[Node]
    ) -> bool:
        """Launch instances unless the service is backing off. Returns False if one fits on no node."""
        failure = self._record.failure
        footprint = self._service.footprint
        capacity = self._capacity
        suspect = None
        if failure is not None and failure.version == self._record.target:
            if self._now_ms < failure.at_ms + backoff_ms(failure.count):
                return True
            if failure.count > 2 and self._now_ms < failure.at_ms + 2 * MAX_BACKOFF_MS:
                suspect = failure.node
        if self._record.target in self._service.unpinned and self._record.rollout.state == "running":
            # One instance goes first, so that the others get its image. An older node never reports one.
            phases = {each.phase for each in self._service.instances if self._is_current(each)}
            if "healthy" not in phases:
                count = min(count, 0 if "starting" in phases or self._launches else 1)
        on_node = Counter(each.node for each in beside)
        replaced = Counter(each.node for each in outdated)
        in_domain = Counter(self._domain(self._node(each)) for each in beside)

        def rank(node: Node) -> tuple[bool, bool, bool, bool, int, int, float, str]:
            must_wait = not capacity.can_start_now(node, self._service, self._now_ms)
            crowding = in_domain[self._domain(node)], on_node[node.name], capacity.cpu_share(node)
            return (
                must_wait,
                must_wait and not replaced[node.name],
                must_wait and not capacity.fits_by_preemption(node, footprint),
                node.name == suspect,
                *crowding,
                node.name,
            )

        for _ in range(min(count, MAX_LAUNCHES - self._launches)):
            node = min((each for each in nodes if capacity.has_room(each, footprint)), key=rank, default=None)
            if node is None:
                return False
            self._commands.append(Launch(*self._head, node.name, self._record.launches + self._launches))
            self._launches += 1
            capacity.take(node.name, footprint)
            on_node[node.name] += 1
            replaced -= Counter([node.name])
            in_domain[self._domain(node)] += 1
        return True
