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
"""The longest delay before a failing service launches another instance."""
MOVE_PENDING_AFTER_MS = 5_000
"""How long an instance waits for its node before it may move to one where it can start."""
BLOCKED_AFTER_MS = 3_000
"""An instance that has not started after this long is taken to be blocked by tasks."""
WATCH_MS = 10_000
"""How long an instance must stay healthy to count as stable, so that an early crash fails its rollout."""
MAX_LAUNCHES = 100
"""The maximum number of instances launched for one service in one planning round."""


def backoff_ms(failures: int) -> int:
    """The pause after this many failures in a row: none, then 1 s, doubling up to a minute."""
    if failures < 2:
        return 0
    doublings = min(failures - 2, 10)
    return min(1_000 << doublings, MAX_BACKOFF_MS)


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
        managed = {view.record.name: view for view in services if view.record.settings.mode != "external"}
        by_transfer = users_of(transfers, services)
        chosen = set(managed if names is None else names)
        chosen.update(view.record.name for view in by_transfer.values())
        self._autoscalers = {name: scaler for name, scaler in self._autoscalers.items() if name in managed}
        commands: list[Command] = []
        self._index_instances(managed)
        self._update_holds(managed, chosen)
        for transfer in transfers:
            commands += plan_transfer(
                transfer, by_transfer.get(transfer.id), self._tracker, capacity, self._term, now_ms
            )
        for name in sorted(chosen & managed.keys()):
            service_round = _Round(managed[name], self._tracker, capacity, self._term, now_ms)
            autoscaler = self._autoscalers.setdefault(name, Autoscaler())
            commands += service_round.plan(reports, autoscaler)
        return commands

    def _index_instances(self, services: dict[str, ServiceView]) -> None:
        """Record in the scheduler cache which tasks are instances, and which are pending replacements."""
        instances = {
            instance.task: name for name, service in services.items() for instance in service.instances
        }
        established = (service for service in services.values() if service.record.stable)
        replacements = sorted(
            instance.task
            for service in established
            for instance in service.instances
            if instance.task_state == PENDING
        )
        self._tracker.cache.set_instances(instances, replacements)

    def _update_holds(self, services: dict[str, ServiceView], chosen: set[str]) -> None:
        """Keep one hold for each instance that a service is missing, the newest first.

        Those of instances that still run are released, and secured again whenever their service is planned.
        """
        cache = self._tracker.cache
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
                and task not in cache.locations
                and can_take(cache.nodes[node], service.footprint.demand)
            ):
                placed = sum(
                    instance.phase in ACTIVE and instance.task in cache.locations
                    for instance in service.instances
                )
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
        record = service.record
        self._record = record
        self._settings = record.settings
        self._tracker = tracker
        self._capacity = capacity
        self._now_ms = now_ms
        self._term = term
        self._header = (record.name, term, record.revision)
        """The first fields of every step."""
        self._eligible = capacity.eligible(service.footprint)
        volume_node = next((volume.node for volume in service.volumes if volume.state != "new"), "")
        node = tracker.cache.nodes.get(volume_node)
        self._stays_on_drained = False
        """Whether the service ignores an operator's drain, because its volume does not move automatically."""
        if node and node.alive and node.draining and not node.is_shutting_down:
            self._stays_on_drained = True
            self._eligible = [node] if can_take(node, service.footprint.demand) else []
        service.has_nodes = bool(self._eligible)
        self._launches = 0
        self._waits_for = ""
        self._commands: list[Command] = []

    def plan(self, reports: dict[int, InstanceReport], autoscaler: Autoscaler) -> list[Command]:
        """Return the service's next steps: for each instance, then for their number, then the rollout."""
        record = self._record
        instances = self._service.instances
        self._observe_all(reports)
        if any(map(_reports_outcome, self._commands)):
            return self._commands  # The backoff and the rollout depend on the outcome.
        desired = self._desired(reports, autoscaler)
        failure = self._rollout_failure(desired)
        if failure:
            return [*self._commands, EndRollout(*self._header, failure)]
        if record.stopped:
            self._reconcile(instances, 0, [])
        elif self._service.is_locked:
            self._pause_for_transfer()
        elif len({volume.node for volume in self._service.volumes} - {""}) > 1:
            self._waits_for = "all its volumes to be imported on one node"
        elif record.target and self._settings.mode == "every_node":
            self._reconcile_nodes()
        elif record.target:
            self._reconcile(instances, desired, self._eligible)
        if record.fallback is not None:
            self._run_before(desired)
        elif record.rollout.state in {"running", "failed"} and self._has_rolled_out(desired):
            self._commands.append(EndRollout(*self._header))
        if self._service.suspended and not record.stopped:
            self._waits_for = f"an owner who may run tasks; {self._service.suspended}"
        if self._waits_for != record.waits_for or desired != record.desired:
            self._commands.append(SetStatus(*self._header, self._waits_for, desired))
        return self._commands

    def _pause_for_transfer(self) -> None:
        """Stop the instance while its volume is locked, and hold its capacity."""
        service = self._service
        cache = self._tracker.cache
        self._reconcile(service.instances, 0, [])
        self._waits_for = "the export, import or move of its volume"
        services_with_holds = {
            hold.service for node in self._eligible for hold in cache.holds.get(node.name, {}).values()
        }
        if (
            self._eligible
            and self._record.desired
            and not service.instances
            and self._record.name not in services_with_holds
        ):
            # Holds are not replicated, so a new leader has none. A negative key collides with no task's.
            self._capacity.secure(service, self._eligible, -self._record.revision, None)

    def _observe_all(self, reports: dict[int, InstanceReport]) -> None:
        if self._has_worker_finished():
            self._commands.append(EndRollout(*self._header))
        for instance in self._service.instances:
            self._observe(instance, reports.get(instance.task))
        before = self._record.before
        if before is not None:
            self._observe_before(before, reports.get(before.task))

    def _observe_before(self, before: BeforeTask, report: InstanceReport | None) -> None:
        """Pin the image that the `before` command got, and report when its task has ended."""
        self._pin_image(before.version, report)
        if (self._service.before_state or 0) > STOPPING:
            self._commands.append(EndBefore(*self._header, before.task))

    def _run_before(self, desired: int) -> None:
        """Run the `before` command that the current version is waiting for."""
        record = self._record
        if record.rollout.state != "running" or not desired:
            return
        if record.before is not None:
            queue = self._tracker.cache.queues.get(record.before.task >> NUMBER_BITS)
            blocker = f", which waits for {queue.explained}" if queue and queue.explained else ""
            self._waits_for = f"its --before command, task {name_of(record.before.task)}{blocker}"
        elif not self._service.suspended:
            self._commands.append(RunBefore(*self._header))

    def _has_worker_finished(self) -> bool:
        """Whether an instance of the version being rolled out exited with 0 after `min_healthy_ms`.

        That completes the rollout, because a worker that exits regularly may never run for `WATCH_MS`.
        """
        record = self._record
        has_failed = record.failure is not None and record.failure.version == record.version
        is_progressing = record.rollout.state == "running" and not has_failed
        if not is_progressing and record.rollout.state != "failed":
            return False
        return any(
            instance.version == record.version
            and instance.phase == "healthy"
            and instance.task_state == SUCCEEDED
            and instance.since_ms - instance.phase_since_ms >= self._settings.min_healthy_ms
            for instance in self._service.instances
        )

    def _has_rolled_out(self, desired: int) -> bool:
        """Whether the retired instances have ended, and enough new ones were healthy for `WATCH_MS`."""
        instances = self._service.instances
        if any(instance.phase not in ACTIVE and self._node(instance).alive for instance in instances):
            return False
        watched = [instance for instance in instances if self._now_ms - instance.since_ms >= WATCH_MS]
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
        self._commands.append(Retire(*self._header, instance.task, instance.phase, failure))
        instance.phase = "stopping"  # The rest of this round must not count it as active.

    def _observe(self, instance: Instance, report: InstanceReport | None) -> None:
        """Act on what happened to an instance, whatever the desired count is."""
        if report is not None:
            self._note_start(instance, report)
        settings = self._settings
        age_ms = self._now_ms - instance.since_ms
        if instance.task_state > STOPPING:  # It has ended.
            self._commands.append(Reap(*self._header, instance.task))
        elif instance.task_state < RUNNING:  # It has not started.
            if self._should_move(instance, age_ms):
                self._retire(instance)
            elif self._stays_on_drained:
                self._assign(instance)
        elif not self._node(instance).alive:
            is_due = (
                instance.phase not in ACTIVE
                or self._tracker.heartbeat_age_ms(instance.node) >= settings.replace_after_ms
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
        """Record a change of health, or retire an instance that has not become healthy in time."""
        deadline_ms = self._settings.healthy_deadline_ms
        was_healthy = instance.phase == "healthy"
        has_first_detail = report.detail and not instance.detail
        if report.healthy != was_healthy or has_first_detail:
            self._commands.append(MarkInstance(*self._header, instance.task, report.healthy, report.detail))
            if report.healthy or was_healthy:  # Otherwise it keeps its phase and its deadline.
                instance.phase = "healthy" if report.healthy else "unhealthy"
                instance.since_ms = self._now_ms
        elif not report.healthy and age_ms >= deadline_ms and not self._service.suspended:
            self._retire(instance, f"not healthy within {deadline_ms / 1000:g} s: {report.detail}")

    def _assign(self, instance: Instance) -> None:
        """Place an instance on a drained node, which the scheduler does not consider."""
        cache = self._tracker.cache
        node = self._node(instance)
        queue = cache.queues.get(instance.task >> NUMBER_BITS)
        if queue and queue.placeable() and node.room.count(queue) and node.backoff_until_ms <= self._now_ms:
            share = cache.shares[queue.principal]
            if share.allowance(queue.demand, share.held):
                self._commands.append(Assign(self._term, (Assignment(node.name, (instance.task,)),)))

    def _note_start(self, instance: Instance, report: InstanceReport) -> None:
        """Count an instance's deadlines from the start of its program, and pin the image that it got."""
        if instance.phase == "starting" and (report.is_preparing or report.running_ms is not None):
            started_ms = self._now_ms - (report.running_ms or 0)
            instance.since_ms = max(instance.since_ms, started_ms)
        if instance.version == self._record.target:
            self._pin_image(instance.version, report)

    def _pin_image(self, version: int, report: InstanceReport | None) -> None:
        if report and report.image and report.image.is_valid and version in self._service.unpinned:
            self._commands.append(PinImage(*self._header, version, report.image))

    def _should_move(self, instance: Instance, age_ms: int) -> bool:
        """Whether an instance that has not started should give up its node."""
        others = [node for node in self._eligible if node.name != instance.node]
        if len(others) == len(self._eligible):  # Its node is no longer eligible.
            return True
        queue = self._tracker.cache.queues.get(instance.task >> NUMBER_BITS)
        if queue and queue.explained:
            self._waits_for = queue.explained  # A missing secret, for example: no other node would help.
            return False
        if age_ms < MOVE_PENDING_AFTER_MS or self._settings.mode == "every_node":
            return False
        footprint = self._service.footprint
        capacity = self._capacity
        # A negative amount means that the node was assigned more tasks than it can run concurrently.
        is_blocked = instance.task_state == PENDING or min(self._node(instance).free.values(), default=0) < 0
        return is_blocked and any(
            capacity.has_room(node, footprint) and capacity.can_start_now(node, self._service, self._now_ms)
            for node in others
        )

    # The whole service

    def _desired(self, reports: dict[int, InstanceReport], autoscaler: Autoscaler) -> int:
        """The number of instances that the service should have now."""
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
        percents = []
        for instance in self._service.instances:
            if instance.phase in {"healthy", "unhealthy"} and self._node(instance).alive:
                report = reports.get(instance.task)
                if report is not None and report.cpu is not None:
                    percents.append(100 * report.cpu / reserved)
        return autoscaler.replicas(scale, record.desired, percents, self._now_ms)

    def _rollout_failure(self, desired: int) -> str:
        """Why the rollout in progress has failed; empty if it has not, or if there is none."""
        record = self._record
        settings = self._settings
        if (
            record.rollout.state != "running"
            or record.stopped
            or self._service.is_locked
            or not (desired or settings.mode == "every_node")
        ):
            return ""
        failure = record.failure
        if failure is not None and failure.version == record.version:
            subject = "instance" if record.fallback is None else "the --before command in task"
            return f"{subject} {failure.task} failed: {failure.reason}"
        if (self._service.before_state or 0) >= RUNNING:  # Its time limit is the deadline.
            return ""
        current = [instance for instance in self._service.instances if instance.version == record.version]
        for instance in current:
            if instance.phase == "unhealthy":
                return f"an instance on {instance.node} became unhealthy"
        idle_ms = self._now_ms - self._service.progressed_ms
        if idle_ms < self._service.rollout_timeout_ms:
            return ""
        if 0 < desired <= sum(map(self._is_ready, current)):
            return ""
        reason = f"no progress for {idle_ms // 1000} s"
        if record.waits_for:
            reason += f", waiting for {record.waits_for}"
        return reason

    def _reconcile_nodes(self) -> None:
        """Keep one instance on each eligible node, and update a quarter of the nodes at a time."""
        by_node: defaultdict[str, list[Instance]] = defaultdict(list)
        for instance in self._service.instances:
            by_node[instance.node].append(instance)
        awaiting_update = []
        changing = 0
        for node in self._eligible:
            instances = by_node.pop(node.name, [])
            if instances and all(
                self._is_serving(instance) and not self._is_current(instance) for instance in instances
            ):
                awaiting_update.append((node, instances))
            else:
                if not any(map(self._is_ready, instances)):
                    changing += 1
                self._reconcile(instances, 1, [node])
        max_changing = self._max_changing_nodes()
        for node, instances in awaiting_update[: max(0, max_changing - changing)]:
            self._reconcile(instances, 1, [node])
        # A node that a failing version or a revoked owner excludes keeps its instance.
        is_final = self._record.target == self._record.stable and not self._service.suspended
        for instances in by_node.values():
            node = self._node(instances[0])
            if node.draining or (node.alive and is_final):
                self._reconcile(instances, 0, [])
        if not self._eligible:
            self._waits_for = self._capacity.obstacle(self._service.footprint)

    def _max_changing_nodes(self) -> int:
        """How many nodes of an `every_node` service may be updated concurrently."""
        quarter = max(1, len(self._eligible) // 4)
        return min(quarter, self._settings.max_unavailable or len(self._eligible))

    def _reconcile(self, instances: list[Instance], desired: int, nodes: list[Node]) -> None:
        """Move these instances one step towards `desired` current ones on these nodes."""
        if self._service.volumes:  # An automatic rollback can return to a volume with a higher count.
            desired = min(desired, 1)
        active = [instance for instance in instances if instance.phase in ACTIVE]
        current = self._trim([instance for instance in active if self._is_current(instance)], desired)
        ready = sum(map(self._is_ready, current))
        outdated = [instance for instance in active if not self._is_current(instance)]
        # Outdated instances stay only while they serve, and only in place of those that are not ready.
        serving = sum(map(self._is_serving, outdated))
        outdated = self._trim(outdated, min(desired - ready, serving))
        if self._service.suspended or not desired:
            return
        if (self._settings.mode == "singleton" or self._service.volumes) and instances:
            self._reconcile_exclusive(instances[0], current, nodes)
            return
        batch_size = max(1, desired // 4)
        replaced_later = max(0, len(outdated) - batch_size)
        count = desired - len(current) - replaced_later
        earlier_launches = self._launches
        all_have_nodes = len(current) == desired or self._launch(count, current, outdated, nodes)
        # If a new instance cannot start, find the old ones that occupy the capacity it needs.
        if all_have_nodes:
            blocked = [self._node(instance) for instance in current if self._waits_for_tasks(instance)]
            if not blocked or self._waits_for:
                return
            self._waits_for = f"room on {blocked[0].name}, which is busy with tasks or reserved for them"
            in_the_way = self._first_outdated_on(blocked, instances)
        else:
            self._waits_for = self._obstacle()
            node_names = {node.name for node in nodes}
            in_the_way = [
                instance
                for instance in instances
                if instance.node in node_names and not self._is_current(instance)
            ]
        if in_the_way and not self._settings.max_unavailable:
            self._waits_for += "; --max-unavailable 1 would stop an old instance first"
            return
        if self._launches == earlier_launches and all(instance.phase in ACTIVE for instance in instances):
            # Nothing else is in progress, so stop as many as `max_unavailable` allows.
            available = ready + len(outdated)
            min_available = desired - self._settings.max_unavailable
            to_stop = in_the_way[: max(0, available - min_available)]
        else:
            # Only renew the holds of those that are already stopping.
            to_stop = [instance for instance in in_the_way if instance.phase not in ACTIVE]
        for instance in to_stop:
            self._stop_first(instance, [self._node(instance)])

    def _reconcile_exclusive(self, instance: Instance, current: list[Instance], nodes: list[Node]) -> None:
        """Update a service whose instances must never overlap: a singleton, or one with volumes."""
        if not current:
            self._stop_first(instance, self._nodes_for_successor(instance, nodes))
        elif self._stays_on_drained and current[0].task_state == RUNNING:
            self._waits_for = f"`raftos volume move`, because {current[0].node} is draining"

    def _first_outdated_on(self, nodes: list[Node], instances: list[Instance]) -> list[Instance]:
        """The first outdated instance on each of these nodes that has one."""
        node_names = {node.name for node in nodes}
        outdated = (instance for instance in reversed(instances) if not self._is_current(instance))
        first_by_node = {instance.node: instance for instance in outdated}
        return [instance for instance in first_by_node.values() if instance.node in node_names]

    def _waits_for_tasks(self, instance: Instance) -> bool:
        return instance.task_state < RUNNING and self._now_ms - instance.phase_since_ms >= BLOCKED_AFTER_MS

    def _nodes_for_successor(self, old: Instance, nodes: list[Node]) -> list[Node]:
        """Those of the nodes on which a new instance fits once `old` has ended."""
        usable = (node for node in nodes if node.backoff_until_ms <= self._now_ms)
        return [node for node in usable if self._capacity.has_room(node, self._service.footprint, old)]

    def _stop_first(self, old: Instance, nodes: list[Node]) -> None:
        """Secure capacity for an instance's successor on one of these nodes, and then retire the instance."""
        if not nodes:
            self._waits_for = self._obstacle()
        elif old.task in self._tracker.cache.locations:
            obstacle = self._capacity.secure(self._service, nodes, old.task, old)
            if obstacle:
                self._waits_for = obstacle
            elif old.phase in ACTIVE:
                self._retire(old)

    def _obstacle(self) -> str:
        """Describe what a new instance waits for when no node can take it."""
        for volume in self._service.volumes:
            if not volume.node:
                continue
            node = self._tracker.cache.nodes.get(volume.node) or Node(volume.node)
            if not node.alive:
                state = "down" if node.is_known else "not in the cluster"
            elif node.draining and not self._stays_on_drained:
                state = "draining"
            else:
                continue
            return f"the node {volume.node}, which has the volume {volume.name} and is {state}"
        return self._capacity.obstacle(self._service.footprint)

    def _failure_domain(self, node: Node) -> str:
        """The node's value of the label over which the service spreads its instances."""
        return node.labels.get(self._settings.spread, "")

    def _trim(self, instances: list[Instance], count: int) -> list[Instance]:
        """Retire all but `count`, and return those: serving ones, spread as widely as possible."""
        if len(instances) <= count:
            return instances
        in_domain: Counter[tuple[bool, str]] = Counter()
        ranks = {}
        for instance in instances:
            is_unavailable = not self._is_serving(instance)
            is_unproven = instance.version != self._record.stable
            domain = self._failure_domain(self._node(instance))
            # The first instance of every failure domain ranks before the second of any.
            ranks[instance.task] = (is_unavailable, is_unproven, in_domain[is_unavailable, domain])
            in_domain[is_unavailable, domain] += 1
        ordered = sorted(instances, key=lambda instance: ranks[instance.task])
        for instance in ordered[count:]:
            self._retire(instance)
        return ordered[:count]

    def _launch(
        self, count: int, current: list[Instance], outdated: list[Instance], nodes: list[Node]
    ) -> bool:
        """Launch instances unless the service is backing off. Returns False if one fits on no node."""
        failure = self._record.failure
        footprint = self._service.footprint
        capacity = self._capacity
        failing_node = None
        if failure is not None and failure.version == self._record.target:
            if self._now_ms < failure.at_ms + backoff_ms(failure.count):
                return True
            if failure.count > 2 and self._now_ms < failure.at_ms + 2 * MAX_BACKOFF_MS:
                failing_node = failure.node
        if self._record.target in self._service.unpinned and self._record.rollout.state == "running":
            # One instance goes first, so that the others get its image.
            phases = {instance.phase for instance in self._service.instances if self._is_current(instance)}
            if "healthy" not in phases:
                has_first = "starting" in phases or self._launches > 0
                count = min(count, 0 if has_first else 1)
        on_node = Counter(instance.node for instance in current)
        replaced = Counter(instance.node for instance in outdated)
        in_domain = Counter(self._failure_domain(self._node(instance)) for instance in current)

        def rank(node: Node) -> tuple[bool, bool, bool, bool, int, int, float, str]:
            """Order the nodes, lowest first: by how soon an instance can start, then by crowding."""
            must_wait = not capacity.can_start_now(node, self._service, self._now_ms)
            return (
                must_wait,
                must_wait and not replaced[node.name],  # An outdated instance will free its capacity.
                must_wait and not capacity.fits_by_preemption(node, footprint),
                node.name == failing_node,
                in_domain[self._failure_domain(node)],
                on_node[node.name],
                capacity.cpu_share(node),
                node.name,
            )

        for _ in range(min(count, MAX_LAUNCHES - self._launches)):
            candidates = (node for node in nodes if capacity.has_room(node, footprint))
            node = min(candidates, key=rank, default=None)
            if node is None:
                return False
            self._commands.append(Launch(*self._header, node.name, self._record.launches + self._launches))
            self._launches += 1
            capacity.take(node.name, footprint)
            on_node[node.name] += 1
            replaced -= Counter([node.name])
            in_domain[self._failure_domain(node)] += 1
        return True


def _reports_outcome(command: Command) -> bool:
    """Whether a step records that a task has ended, or that an instance has failed."""
    if isinstance(command, Retire):
        return bool(command.failure)
    return isinstance(command, Reap | EndBefore)
