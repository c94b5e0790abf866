"""A model-based test that compares the file tree with a dictionary under random operations."""

from __future__ import annotations

from pathlib import Path
from random import Random

import pytest

from raftos.state.domains import files
from raftos.state.tally import STATE_BYTES
from tests.unit.enabling import enabled
from tests.unit.state.feeder import Feeder
from tests.unit.state.files import chunks_known, settle
from tests.unit.state.files_model import NAMES, Tree, step, walk


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(4))
def test_file_tree_matches_the_model(tmp_path: Path, seed: int) -> None:
    """Finally everything is deleted, and only the root folder remains after the retention period."""
    random, tree = Random(seed), Tree()
    cluster = Feeder(tmp_path / "state")
    enabled(cluster.machine)
    reader = cluster.machine.reader()
    empty_bytes = cluster.machine.tallies[STATE_BYTES]
    for _ in range(150):
        step(random, cluster, reader, tree)
        assert walk(reader) == tree.files
    reader.close()
    cluster.machine.check()
    for name in NAMES:
        cluster.do(files.Remove(f"/{name}", recursive=True))
    cluster.now_ms += files.KEEP_MS
    settle(cluster)
    cluster.now_ms += files.READERS_MS
    settle(cluster)
    assert chunks_known(cluster) == set()
    assert cluster.machine.tallies[STATE_BYTES] == empty_bytes
    left = {name: rows for name, rows in cluster.rows().items() if name.startswith("file_") and rows}
    assert {name: len(rows) for name, rows in left.items()} == {"file_folders": 1}
    cluster.close()
