"""The JSON body that `alarm_webhook` receives."""

from __future__ import annotations

import html
import re
from typing import Literal

import msgspec

from raftos.config import Config
from raftos.rpc.cluster import Alarm

MAX_TEXT_CHARACTERS = 2_000
"""Slack splits a text of 4,000 characters, which would break its code block."""
TEST = Alarm("TEST", "this is a test message from `raftos alarm test`")

Status = Literal["began", "ended", "test"]


def encode_message(config: Config, status: Status, alarm: Alarm, time_ms: int) -> bytes:
    subject = f"{alarm.alarm} on {alarm.node}" if alarm.node else alarm.alarm
    sentences = {
        "began": f"{subject} began: {alarm.message}",
        "ended": f"{subject} ended",
        "test": alarm.message,
    }
    text = f"raftos cluster {config.cluster}, member {config.name}: {sentences[status]}"
    message = {
        "text": _code_block(text),
        "status": status,
        "alarm": alarm.alarm,
        "node": alarm.node,
        "message": alarm.message,
        "cluster": config.cluster,
        "cluster_id": config.cluster_id,
        "member": config.name,
        "time_ms": time_ms,
    }
    return msgspec.json.encode(message)


def _code_block(text: str) -> str:
    """Quote a text, so that a chat finds no mention, link or markup in its names and error messages."""
    line = " ".join(text.split())[:MAX_TEXT_CHARACTERS]
    line = re.sub("`(?=`)", "` ", line)  # Three backticks would end the block.
    return f"```\n{html.escape(line, quote=False)}\n```"  # Slack reads `<!channel>` even in a block.
