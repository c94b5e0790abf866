"""Regression seeds: each once found a bug, and the unit tests always run them.

A change to the code or the simulation can lead a seed down another path, so each also records what it found.
A directed schedule (`schedules.py`) is the better regression test where one is possible.
"""

from __future__ import annotations

from typing import NamedTuple


class NamedSeed(NamedTuple):
    """A regression seed, and the bug that it found."""

    name: str
    seed: int
    members: int
    found: str


NAMED_SEEDS = (
    NamedSeed(
        "a lone member without its state",
        14,
        1,
        "users took the time from a member that had lost its state, and had no stamp yet: their requests "
        "were refused as expired",
    ),
    NamedSeed(
        "a sync that fails at the start",
        22,
        3,
        "what a killed member had not synced is synced when it starts; if that fails, it starts again",
    ),
    NamedSeed(
        "a round while the members get fewer",
        252,
        3,
        "whoever had confirmed was a majority once a member was removed, and nobody looked",
    ),
    NamedSeed(
        "a failed disk that forgets a segment",
        31,
        5,
        "a journal whose sync had failed was asked to remove what a snapshot has",
    ),
    NamedSeed(
        "two crashes during saves",
        524212955,
        1,
        "the second commit fitted into what the first had left, and the simulation could not cut it",
    ),
    NamedSeed(
        "a kill just after a failed sync",
        1380963033,
        3,
        "the simulated disk showed the next process a record that was only in the page cache",
    ),
)
