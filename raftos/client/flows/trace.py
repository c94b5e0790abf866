"""Exports a run as one OTLP trace, with a span for the run, each step and each attempt. Blocks."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Any, NamedTuple
from urllib.parse import urlsplit

from raftos.client.flows.records import UNSUCCESSFUL, FlowRun, RunRecord
from raftos.errors import InvalidInput, Unreachable, needs_extra
from raftos.state.domains.tasks.types import TaskDetail

BATCH = 512
ROOT = "run"


class Span(NamedTuple):
    key: str
    """Determines the span's id, so that a task can be given its parent before the span exists."""
    parent: str | None
    name: str
    start_ms: int
    end_ms: int
    state: str
    reason: str | None
    attributes: dict[str, str | int]


def spans_of(record: RunRecord, run: FlowRun, tasks: Mapping[str, Sequence[TaskDetail]]) -> list[Span]:
    """Return the spans of a run, its steps and their attempts.

    `tasks` has the tasks of each step that the cluster still knows.
    """
    spans: list[Span] = []
    ends_ms: dict[str, int] = {}
    for stored, step in zip(record.steps, run.steps, strict=True):
        if own := tasks.get(step.name):
            end_ms = ends_ms[step.name] = max(task.since_ms for task in own)
            ready_ms = min(end_ms, max([own[0].created_ms, *(ends_ms.get(name, 0) for name in step.after)]))
            step_span = Span(
                key=record.key_of(stored),
                parent=ROOT,
                name=step.name,
                start_ms=ready_ms,
                end_ms=end_ms,
                state=step.state,
                reason=step.reason,
                attributes={},
            )
            spans.append(step_span)
            spans += [span for task in own for span in _attempts(task, step_span)]
    start_ms = min((span.start_ms for span in spans), default=run.created_ms)
    end_ms = max(ends_ms.values(), default=start_ms)
    root = Span(
        key=ROOT,
        parent=None,
        name=run.name,
        start_ms=start_ms,
        end_ms=end_ms,
        state=run.state,
        reason=None,
        attributes={"raftos.flow": run.id},
    )
    return [root, *spans]


def _attempts(task: TaskDetail, step: Span) -> Iterator[Span]:
    """Yield a span for each attempt of a task.

    Only the accepted attempt's duration is stored, so an earlier one includes its time in the queue.
    """
    start_ms = step.start_ms
    for each in task.attempts:
        if each.accepted and task.usage:
            start_ms = max(start_ms, each.since_ms - task.usage.wall_ms)
        yield Span(
            key=f"{task.id} {each.attempt}",
            parent=step.key,
            name=f"{step.name} attempt",
            start_ms=min(start_ms, each.since_ms),
            end_ms=each.since_ms,
            state=each.state,
            reason=each.reason,
            attributes={"raftos.task": task.id, "raftos.attempt": each.attempt, "raftos.node": each.node},
        )
        start_ms = each.since_ms


def check_export(endpoint: str) -> None:
    """Raise InvalidInput for a bad URL, or if the extra `otel` is not installed."""
    if not endpoint.startswith(("http://", "https://")):
        raise InvalidInput("the OTLP endpoint must be a URL such as http://localhost:4318")
    try:
        import opentelemetry.exporter.otlp.proto.http  # noqa: F401
    except ImportError as error:
        raise InvalidInput(f"exporting a trace {needs_extra('otel')}") from error


def export(record: RunRecord, spans: Sequence[Span], endpoint: str) -> None:
    """Send the spans to an OTLP/HTTP collector. Raises Unreachable."""
    from opentelemetry.exporter.otlp.proto.http.trace_exporter import OTLPSpanExporter
    from opentelemetry.sdk.resources import Resource
    from opentelemetry.sdk.trace import ReadableSpan
    from opentelemetry.sdk.trace.export import SpanExportResult
    from opentelemetry.trace import SpanContext, Status, StatusCode, TraceFlags

    def context(key: str) -> Any:
        flags = TraceFlags(TraceFlags.SAMPLED)
        return SpanContext(int(record.trace_id, 16), int(record.span_id(key), 16), False, flags)

    def convert(span: Span) -> Any:
        """Convert a span to OpenTelemetry's type."""
        return ReadableSpan(
            span.name,
            context(span.key),
            context(span.parent) if span.parent else None,
            resource,
            {"raftos.state": span.state, **span.attributes},
            status=Status(StatusCode.ERROR, span.reason)
            if span.state in {"lost", *UNSUCCESSFUL}
            else Status(),
            start_time=span.start_ms * 1_000_000,
            end_time=span.end_ms * 1_000_000,
        )

    resource = Resource.create({"service.name": "raftos"})
    exporter = OTLPSpanExporter(endpoint.rstrip("/").removesuffix("/v1/traces") + "/v1/traces")
    failure = Unreachable(f"the collector at {urlsplit(endpoint).hostname} did not accept the trace")
    try:
        for at in range(0, len(spans), BATCH):
            if exporter.export([*map(convert, spans[at : at + BATCH])]) is not SpanExportResult.SUCCESS:
                raise failure
    except OSError as error:
        raise failure from error
    finally:
        exporter.shutdown()
