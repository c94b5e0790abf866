"""Disconnects a key-value mirror from its member."""

from __future__ import annotations

from raftos.client.events import EventSource
from raftos.client.kv.mirror import AsyncMirror


def lose_member(mirror: AsyncMirror) -> None:
    """Abort the connection of the mirror's event stream."""
    following = mirror.source._following
    assert following is not None
    assert isinstance(following.source, EventSource)
    if following.source._stream is not None:
        following.source._stream.abort()
