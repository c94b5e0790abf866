"""State machine fixtures. Each machine's invariants are checked when the test ends."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from raftos.state.domains import chat
from tests.unit.state.feeder import Feeder


@pytest.fixture
def feeders(tmp_path: Path) -> Iterator[Callable[..., Feeder]]:
    """A factory of state machines, each in its own directory."""
    made: list[Feeder] = []

    def make(**settings: object) -> Feeder:
        made.append(Feeder(tmp_path / f"machine{len(made)}", **settings))  # type: ignore[arg-type]
        return made[-1]

    yield make
    for feeder in made:
        feeder.close()


@pytest.fixture
def feeder(feeders: Callable[..., Feeder]) -> Feeder:
    """A single empty state machine."""
    return feeders()


@pytest.fixture
def room(feeder: Feeder) -> Feeder:
    """A machine with an empty room `r`, at revision 1."""
    feeder.ok(chat.Create("r"))
    return feeder
