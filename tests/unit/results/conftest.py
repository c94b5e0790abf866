import pytest

from tests.trees import write
from tests.unit.api import test_teams
from tests.unit.results.worker import Worker

lab = test_teams.lab


@pytest.fixture
def play(lab, tmp_path_factory, monkeypatch):
    """Runs `scenario(it)` with the team of `lab`, the script job.sh, and a `Worker` for the admin."""
    monkeypatch.chdir(tmp_path_factory.mktemp("scripts"))
    write({"job.sh": "#!/bin/sh\n"})

    def run(scenario):
        async def whole(it):
            worker = Worker(it)
            await worker.register()
            await scenario(worker)

        lab(whole)

    return run
