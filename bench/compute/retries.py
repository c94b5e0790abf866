"""What retries cost and save, as counts in virtual time: `python -m bench.compute.retries`."""

from __future__ import annotations

import sys
import tempfile
from contextlib import closing
from pathlib import Path

from tests.unit.scheduler import retry_scenarios
from tests.unit.scheduler.planned import Cluster
from tests.unit.scheduler.team import Team

TARGETS = (
    ("occurrences that a minutely trigger skips", retry_scenarios.skipped_occurrences, 0, 1),
    ("attempts of 60 failing tasks", retry_scenarios.attempts_of_failing_array, 9, 25),
    ("successes of 12 tasks beside two broken nodes", retry_scenarios.successes_beside_broken_nodes, 12, 12),
)
"""Each with the lowest and the highest acceptable count."""


def main() -> None:
    is_missed = False
    for title, scenario, lowest, highest in TARGETS:
        with tempfile.TemporaryDirectory() as name, closing(Cluster(Path(name, "state"))) as cluster:
            count = scenario(Team(cluster))
        print(f"{title}: {count}")
        is_missed |= not lowest <= count <= highest
    sys.exit(int(is_missed))


if __name__ == "__main__":
    main()
