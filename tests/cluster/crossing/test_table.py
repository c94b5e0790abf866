"""The table of work and events on three members."""

import pytest

from tests.cluster.crossing.events import EVENTS
from tests.cluster.crossing.table import for_each, run_row, running_site
from tests.cluster.harness.mounts import needs_fuse

pytestmark = [*needs_fuse, pytest.mark.timeout(900)]


@pytest.fixture(scope="module")
def site(request, tmp_path_factory):
    with running_site(request, tmp_path_factory.mktemp("site")) as made:
        yield made


@for_each(EVENTS)
def test_work_ends_with_the_right_result(site, event):
    run_row(site, event)
