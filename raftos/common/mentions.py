"""Finds `@name` in a chat message. The dashboard's `chat-mentions.js` has the same rule."""

from __future__ import annotations

import re

_UNSPACED = (
    r"\u0e00-\u0eff\u1000-\u109f\u1780-\u17ff"  # Thai, Lao, Myanmar and Khmer
    r"\u1100-\u11ff\ua960-\ua97f\uac00-\ud7ff"  # Hangul
    r"\u3000-\u9fff\uf900-\ufaff\uff66-\uffdc\U00020000-\U0003ffff"  # Kana and ideographs
)
"""Scripts that put no space between a name and the next word or particle."""


def mention_pattern(name: str) -> re.Pattern[str]:
    """Match `@name` as a whole word, so neither in `bob@ann.org` nor in `@anna`. ASCII case is ignored."""
    return _pattern(name, rf"[^\W{_UNSPACED}]")


def may_add_mention(name: str, old: str, new: str) -> bool:
    """Whether an edit can have added a mention. It uses no Unicode table, so that members can apply it.

    In doubt, as for `@annä` or beside an emoji, the new text has the mention and the old one does not.
    """
    may_have = _pattern(name, "[0-9A-Za-z_]").search(new)
    return bool(may_have) and not _pattern(name, rf"[^\x00-/:-@\[-^`{{-\x7f{_UNSPACED}]").search(old)


def _pattern(name: str, word_character: str) -> re.Pattern[str]:
    return re.compile(rf"(?<!{word_character})(?<!@)@(?ai:{re.escape(name)})(?![.@-]?{word_character})")
