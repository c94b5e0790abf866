"""Checks a trigger's source against the zones, topics and alarms that this member knows."""

from __future__ import annotations

from functools import lru_cache

from raftos.common.cron import Schedule
from raftos.common.patterns import expand
from raftos.errors import InvalidInput
from raftos.member.health import alarms
from raftos.member.policy.events import EVENT_RULES, hidden
from raftos.state.domains.table import EVENTS
from raftos.state.domains.triggers import TriggerSource

_SELF_FIRING = ("tasks", "triggers")
_PREVENT_SUBMISSION = (alarms.NO_QUORUM, alarms.NO_SPACE)
_TYPES = [tag for tag in EVENTS if not tag.startswith(_SELF_FIRING) and EVENT_RULES.get(tag) is not hidden]


@lru_cache(maxsize=256)
def event_types(topics: str) -> frozenset[str]:
    """Return the event types that a list of topics, such as `kv,chat.posted`, stands for."""
    return frozenset(tag for tag in _TYPES if {tag, tag.partition(".")[0]} & set(topics.split(",")))


def check_source(source: TriggerSource) -> None:
    """Raise InvalidInput unless a trigger's schedule, event topics or alarm can fire it."""
    if source.watch:
        expand("/", source.watch[1:], lambda _folder: (), dot_files=True)
    elif source.cron:
        Schedule(source.cron, source.zone)
    elif source.event:
        for topic in source.event.split(","):
            if topic.startswith(_SELF_FIRING):
                raise InvalidInput(f"a trigger on {topic!r} would fire itself; order tasks with a flow")
            if not event_types(topic):
                known = event_types(topic.partition(".")[0]) or {tag.partition(".")[0] for tag in _TYPES}
                raise InvalidInput(f"unknown event topic {topic!r}; use one of {', '.join(sorted(known))}")
    elif source.alarm in _PREVENT_SUBMISSION:
        raise InvalidInput(f"no task can start during {source.alarm}; use deploy/prometheus/alerts.yml")
    elif source.alarm not in alarms.NAMES:
        names = ", ".join(name for name in alarms.NAMES if name not in _PREVENT_SUBMISSION)
        raise InvalidInput(f"unknown alarm {source.alarm!r}; use one of {names}")
