"""The last 15 minutes of load for every node."""

from __future__ import annotations

from typing import Annotated

import msgspec

from raftos.rpc.base import Verb
from raftos.state.command import described

STEP_MS = 2_000
MAX_ROWS = 450
"""Load samples that a member retains per node: 15 minutes' worth."""
MAX_SAMPLES = 15_000
"""Maximum samples in one response, summed over all nodes."""

Numbers = list[int]


class ShowHistory(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The load, role and liveness of each node over the last 15 minutes."""

    since_ms: Annotated[int, described("Only samples after this one of the `times`.", minimum=0)] = 0


class Lane(msgspec.Struct, frozen=True, kw_only=True):
    """One node's samples, with a value for each of the `times`. Loads are 0 while it is unresponsive."""

    role: Annotated[Numbers, described("-1: absent, 0: unresponsive, 1: follower, 2: leader, 3: agent.")]
    cpu_percent: Numbers
    memory_percent: Numbers
    received_bytes_per_s: Numbers
    sent_bytes_per_s: Numbers
    daemon_percent: Annotated[Numbers, described("The share of all cores that raftos itself takes.")]


class History(msgspec.Struct, frozen=True):
    """Load samples, oldest first. They are stored only in memory, and a new cluster has none."""

    step_ms: Annotated[int, described("The usual time from one sample to the next.")]
    times: Annotated[Numbers, described("The wall-clock time of each sample.")]
    commit_index: Numbers
    nodes: Annotated[dict[str, Lane], described("The samples, by node name.")]


HISTORY = Verb(name="history", request=ShowHistory, answer=History, method="GET", is_long=True)

VERBS = (HISTORY,)
