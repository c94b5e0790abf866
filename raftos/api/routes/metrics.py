"""`/metrics`, for Prometheus.

Recording a request costs two additions and a bisection; names, labels and text are generated at scrape time.
Values from consensus and the state machine are also read then, so nothing is stored twice.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterator
from types import SimpleNamespace

from prometheus_client import CollectorRegistry, ProcessCollector, generate_latest
from prometheus_client.core import (
    CounterMetricFamily,
    GaugeMetricFamily,
    HistogramMetricFamily,
    Metric,
    SummaryMetricFamily,
)
from prometheus_client.registry import Collector
from prometheus_client.samples import Sample

from raftos.api.http.connection import Request
from raftos.api.http.responses import Response
from raftos.api.routes.watch import Streams
from raftos.common.background import failures
from raftos.common.histogram import Histogram
from raftos.consensus.base import Role
from raftos.files.store import Store
from raftos.member.health import alarms
from raftos.member.member import Member
from raftos.rpc.base import HOLDER
from raftos.security.throttle import AuthThrottle
from raftos.state.domains.access.grants import Grants
from raftos.state.domains.cluster.backups import backup_status
from raftos.state.tally import UNLIMITED

BUCKETS_S = (0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 10.0)
SLICE_SAMPLES = 500
FAILURE_METRICS = frozenset({"raftos_service_down", "raftos_trigger_failed"})
"""Alerts rely on these, so a missing grant must not silence them."""
HIDDEN_NAME = "(needs the policy monitor)"
"""No service or trigger can have this name, and an alert shows it."""
TEXT_FORMAT = "text/plain; version=0.0.4; charset=utf-8"


def _may_read(grants: Grants, labels: dict[str, str]) -> bool:
    if "service_name" in labels:
        return grants.allows("read", "service", labels["service_name"])
    return "trigger" not in labels or grants.allows("read", "trigger", labels["trigger"])


def _visible(grants: Grants, family: Metric) -> list[Sample]:
    """Return the samples that a restricted caller may read, and one that stands for the hidden failures."""
    visible = []
    hidden_failure = None
    for sample in family.samples:
        if _may_read(grants, sample.labels):
            visible.append(sample)
        elif family.name in FAILURE_METRICS and sample.value:
            hidden_failure = sample._replace(labels=dict.fromkeys(sample.labels, HIDDEN_NAME))
    return [*visible, hidden_failure] if hidden_failure else visible


class Metrics(Collector):
    """Serves `/metrics`, and records the latency of API requests."""

    def __init__(
        self, member: Member, streams: Streams, refusals: AuthThrottle, store: Store | None = None
    ) -> None:
        self._started_s = time.time()
        self._store = store
        self._member = member
        self._refusals = refusals
        self._streams = streams
        self._requests: dict[tuple[str, int], Histogram] = {}
        self._registry = CollectorRegistry()
        self._registry.register(self)
        ProcessCollector(registry=self._registry)

    async def __call__(self, request: Request) -> Response:
        parts = []
        grants = request.who.grants
        for family in self._registry.collect():
            samples = family.samples
            if grants.restricted:
                samples = _visible(grants, family)
            for at in range(0, len(samples) or 1, SLICE_SAMPLES):  # Formatting takes most of the time.
                family.samples = samples[at : at + SLICE_SAMPLES]
                text = generate_latest(SimpleNamespace(collect=[family].copy))
                parts.append(text.split(b"\n", 2)[2] if at else text)  # HELP and TYPE come only once.
                if len(family.samples) == SLICE_SAMPLES:
                    await asyncio.sleep(0.002)
        return Response(200, b"".join(parts), TEXT_FORMAT)

    def observe(self, route: str, status: int, seconds: float) -> None:
        """Record one served request. To bound label values, `route` is a known route or `unknown`."""
        series = self._requests.get((route, status))
        if series is None:
            series = self._requests[route, status] = Histogram(BUCKETS_S)
        series.observe(seconds)

    def collect(self) -> Iterator[Metric]:
        yield self._request_metric()
        yield from self._consensus_metrics()
        yield from self._admission_metrics()
        yield from self._tally_metrics()
        yield from self._warning_metrics()
        yield from self._transfer_metrics()
        yield from self._storage_metrics()
        yield from self._member.agent_relay.metrics()
        yield from self._alarm_metrics()
        yield from self._member_metrics()
        faults = CounterMetricFamily(
            "raftos_faults", "Commands that failed with an internal error since startup."
        )
        faults.add_metric([], self._member.machine.faults)
        yield faults
        refused = CounterMetricFamily(
            "raftos_refused",
            "Unauthenticated connections and denied requests since startup.",
            labels=["kind"],
        )
        for kind, count in self._refusals.counts.items():
            refused.add_metric([kind], count)
        yield refused
        cut = CounterMetricFamily("raftos_watchers_cut", "Slow watchers disconnected since startup.")
        cut.add_metric([], self._streams.slow_disconnects)
        yield cut

    def _request_metric(self) -> Metric:
        family = HistogramMetricFamily(
            "raftos_http_request_seconds",
            "Time to serve a request, by route and status.",
            labels=["route", "status"],
        )
        for (route, status), series in self._requests.items():
            family.add_metric([route, str(status)], series.cumulative(), series.sum_s)
        return family

    def _admission_metrics(self) -> Iterator[Metric]:
        admission = self._member.admission
        labels = ["queue"]
        lag = HistogramMetricFamily("raftos_loop_lag_seconds", "How late the event loop runs a timer.")
        lag.add_metric([], admission.loop_lag.cumulative(), admission.loop_lag.sum_s)
        waits = HistogramMetricFamily(
            "raftos_admission_wait_seconds", "Queue time of the requests that had to wait.", labels=labels
        )
        waiting = GaugeMetricFamily("raftos_admission_waiting", "Requests that wait now.", labels=labels)
        rejected = CounterMetricFamily(
            "raftos_admission_rejected", "Requests rejected in a queue since startup.", labels=labels
        )
        for name, queue in admission.queues.items():
            waits.add_metric([name], queue.waits.cumulative(), queue.waits.sum_s)
            waiting.add_metric([name], len(queue))
            rejected.add_metric([name], queue.rejected)
        yield from (lag, waits, waiting, rejected)

    def _transfer_metrics(self) -> Iterator[Metric]:
        if self._store is None:
            return
        buffers = GaugeMetricFamily(
            "raftos_file_buffers_in_use", "Chunk buffers held by file transfers, by pool.", labels=["pool"]
        )
        for name, pool in self._store.pools.items():
            buffers.add_metric([name], pool.in_use)
        yield buffers
        yield GaugeMetricFamily(
            "raftos_file_spools_open", "Scratch files held for slow clients.", value=self._store.open_spools
        )

    def _storage_metrics(self) -> Iterator[Metric]:
        if (store := self._member.report_store()) is None:
            return
        gauges = {
            "capacity_bytes": ("The size of this member's disk for file contents.", store.capacity_bytes),
            "free_bytes": ("Space left for file contents, above the reserve.", store.free_bytes),
            "used_bytes": ("File contents assigned to this member, before compression.", store.used_bytes),
            "missing_chunks": ("Replicas that this member has yet to fetch.", sum(store.lacking.values())),
            "damaged_chunks": ("Damaged replicas that are not repaired yet.", store.damaged),
        }
        for name, (text, value) in gauges.items():
            yield GaugeMetricFamily(f"raftos_storage_{name}", text, value=value)
        if store.tiers:
            tiers = GaugeMetricFamily("raftos_storage_tier_bytes", "Stored bytes, by tier.", labels=["tier"])
            tiers.add_metric(["hot"], store.tiers.hot_bytes)
            tiers.add_metric(["cold"], store.tiers.cold_bytes)
            yield tiers
            yield GaugeMetricFamily(
                "raftos_storage_cold_free_bytes",
                "Space left on the cold disk.",
                value=store.tiers.cold_free_bytes,
            )

    def _alarm_metrics(self) -> Iterator[Metric]:
        family = GaugeMetricFamily(
            "raftos_alarm",
            "1 while the alarm is active; cluster-wide on the leader, otherwise for this member.",
            labels=["alarm"],
        )
        active = self._member.alarms()
        raised = {alarm.alarm for alarm in active}
        for name in alarms.NAMES:
            family.add_metric([name], name in raised)
        by_node = GaugeMetricFamily(
            "raftos_node_alarm", "1 for each active alarm that names a node.", labels=["alarm", "node"]
        )
        for labels in {(each.alarm, each.node) for each in active if each.node}:
            by_node.add_metric(labels, 1)
        yield from (family, by_node)

    def _member_metrics(self) -> Iterator[Metric]:
        member = self._member
        name = member.config.name
        started = GaugeMetricFamily(
            "raftos_member_start_time_seconds", "When this member started.", labels=["node"]
        )
        started.add_metric([name], self._started_s)
        links = GaugeMetricFamily(
            "raftos_link_up", "1 while this member is connected to the other one.", labels=["node", "link"]
        )
        connected = set(map(member.roster.name_of, member.consensus.status().connected))
        peer_ids = set(member.monitor.member_ids()) - {member.config.member_id}
        for peer in set(map(member.roster.name_of, peer_ids)):
            links.add_metric([name, " and ".join(sorted((name, peer)))], peer in connected)
        lag = GaugeMetricFamily(
            "raftos_replication_lag_entries",
            "Committed entries that a member has not applied.",
            labels=["node"],
        )
        for member_id, entries in member.monitor.lag_tracker.behind.items():
            lag.add_metric([member.roster.name_of(member_id)], entries)
        yield from (started, links, lag)

    def _warning_metrics(self) -> Iterator[Metric]:
        jobs = CounterMetricFamily("raftos_background_failures", "Failed runs of each job.", labels=["name"])
        for name, each in failures().items():
            jobs.add_metric([name], each.total)
        warnings = GaugeMetricFamily("raftos_warning", "1 while it is active.", labels=["warning", "node"])
        own = [each for source in self._member.warning_sources for each in source()]
        found = (*own, *self._member.agent_relay.machines().warnings, *self._member.notices(HOLDER))
        for labels in {(each.alarm, each.node or "") for each in found}:
            warnings.add_metric(labels, 1)
        yield from (jobs, warnings)

    def _tally_metrics(self) -> Iterator[Metric]:
        machine = self._member.machine
        tally = GaugeMetricFamily("raftos_tally", "Current usage of each quota.", labels=["name"])
        limit = GaugeMetricFamily("raftos_tally_limit", "The limit of each quota.", labels=["name"])
        for name, maximum in machine.limits.items():
            if maximum < UNLIMITED:
                tally.add_metric([name], machine.tallies[name])
                limit.add_metric([name], maximum)
        yield from (tally, limit)
        yield GaugeMetricFamily(
            "raftos_backup_last_success_timestamp_seconds",
            "When the newest backup completed; 0 if none has.",
            self._member.reads.backup_ms() / 1000,
        )
        yield GaugeMetricFamily(
            "raftos_backup_last_damage_timestamp_seconds",
            "When damage in a backup target was last found or repaired; 0 if never.",
            (backup_status(machine.tallies).damage_ms or 0) / 1000,
        )

    def _consensus_metrics(self) -> Iterator[Metric]:
        syncs = self._member.consensus.sync_times()
        yield SummaryMetricFamily(
            "raftos_journal_sync_seconds", "Time to write and sync the journal.", syncs.count, syncs.total_s
        )
        status = self._member.consensus.status()
        gauges = {
            "raftos_is_leader": ("1 on the leader.", status.role == Role.LEADER),
            "raftos_has_quorum": ("1 while this member is in contact with a leader.", status.has_quorum),
            "raftos_in_trouble": ("1 while this member cannot write or apply.", status.trouble is not None),
            "raftos_ready": (
                "1 while /readyz succeeds.",
                not (self._member.cut_off_reason() or self._member.is_starting),
            ),
            "raftos_peers_connected": ("Voters connected to this member.", len(status.connected)),
            "raftos_encrypted": ("1 with encryption at rest.", "disk_encrypted" in self._member.load()),
            "raftos_term": ("The current term.", status.term),
            "raftos_commit_index": ("The last log index known to be committed.", status.commit_index),
            "raftos_applied_index": ("The last log index applied.", status.applied_index),
            "raftos_synced_index": ("The last log index durable here.", status.synced_index),
            "raftos_watchers": ("Open streams of events.", len(self._streams)),
            "raftos_beacons": (
                "Beacons on this member, including those that expired in the last minute.",
                len(self._member.beacons),
            ),
            "raftos_level": ("The feature level that is enabled.", self._member.machine.level),
            "raftos_revision": ("The revision of the state.", self._member.machine.revision),
        }
        for name, (description, value) in gauges.items():
            yield GaugeMetricFamily(name, description, value=float(value))
