"""The fixture `raftos_cluster`. pytest loads this module in every run, so it imports little."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING

import pytest

if TYPE_CHECKING:
    from raftos.testing import Cluster


@pytest.fixture
def raftos_cluster() -> Iterator[Cluster]:
    """A private raftos cluster of three members, which `Client()` connects to."""
    from raftos.testing import Cluster

    with Cluster() as cluster:
        yield cluster
