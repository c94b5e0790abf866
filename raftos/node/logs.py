"""The daemon's log on stderr, including the messages of libraries.

Each line is a JSON object, or readable text if stderr is a terminal.
"""

from __future__ import annotations

import logging
import os
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager

import structlog

from raftos.common.disconnects import is_disconnect

_SHARED: list[structlog.typing.Processor] = [
    structlog.stdlib.add_log_level,
    structlog.processors.TimeStamper(fmt="iso", utc=True),
]
_ID_FIELDS = ("leader", "peer", "voters", "learners")
_name_lookups: list[Callable[[str], str]] = []


@contextmanager
def naming_members(name_of: Callable[[str], str]) -> Iterator[None]:
    """Add the members' names to log lines during the block.

    A line with member ids also gets `names`: the same fields, with the names.
    """
    _name_lookups.append(name_of)
    try:
        yield
    finally:
        _name_lookups.remove(name_of)


def _add_names(_logger: object, _level: str, line: structlog.typing.EventDict) -> structlog.typing.EventDict:
    """Add the names of the members whose ids a log line has, as a structlog processor."""
    if _name_lookups:
        name_of = _name_lookups[-1]
        for field in _ID_FIELDS:
            if ids := line.get(field):
                names = name_of(ids) if isinstance(ids, str) else list(map(name_of, ids))
                line.setdefault("names", {})[field] = names
    return line


def _renderers() -> list[structlog.typing.Processor]:
    """Return the processors that format a line: as text on a terminal, and otherwise as JSON."""
    if sys.stderr.isatty():
        return [
            structlog.dev.ConsoleRenderer(
                colors=not os.environ.get("NO_COLOR"),
                pad_event_to=0,
                # The default formatter prints local variables, which include tokens and passwords.
                exception_formatter=structlog.dev.plain_traceback,
            )
        ]
    return [structlog.processors.format_exc_info, structlog.processors.JSONRenderer()]


def _is_disconnect(record: logging.LogRecord) -> bool:
    error = record.exc_info[1] if record.exc_info else None
    return is_disconnect(str(record.msg), error)


def configure_logs(level: str, member: str) -> None:
    """Log from `level` (`debug` to `critical`) upwards; every line names the member."""
    number = logging.getLevelNamesMapping().get(level.upper(), logging.INFO)
    last = _renderers()
    structlog.contextvars.bind_contextvars(member=member)
    structlog.configure(
        processors=[structlog.contextvars.merge_contextvars, _add_names, *_SHARED, *last],
        wrapper_class=structlog.make_filtering_bound_logger(number),
        logger_factory=structlog.WriteLoggerFactory(sys.stderr),
    )
    handler = logging.StreamHandler(sys.stderr)
    handler.addFilter(lambda record: not _is_disconnect(record))
    handler.setFormatter(
        structlog.stdlib.ProcessorFormatter(
            foreign_pre_chain=[structlog.contextvars.merge_contextvars, *_SHARED],
            processors=[structlog.stdlib.ProcessorFormatter.remove_processors_meta, *last],
        )
    )
    # Log only warnings and above from libraries.
    logging.basicConfig(handlers=[handler], level=max(number, logging.WARNING), force=True)
