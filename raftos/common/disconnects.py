"""Recognizes the traceback that uvloop logs for one kind of ordinary TLS disconnect."""

from __future__ import annotations


def is_disconnect(message: str, error: BaseException | None) -> bool:
    """Whether uvloop reports that a peer closed a TLS connection while it had data to send.

    It ignores other disconnects, but this one is no OSError. The connection's owner is notified as usual.
    """
    return message.startswith("Fatal error on SSL protocol") and "the handler is closed" in str(error)
