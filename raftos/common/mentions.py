"""Finds `@name` in a chat message. The dashboard's `chat-mentions.js` has the same rule."""

from __future__ import annotations

import re


def mention_pattern(name: str) -> re.Pattern[str]:
    """Match `@name` as a whole word, so neither in `bob@ann.org` nor in `@anna`. ASCII case is ignored."""
    return re.compile(rf"(?<![\w@])@(?ai:{re.escape(name)})(?![.@-]?\w)")
