"""`status --check-members` and `/readyz` beside a slow link, and after a store's directories are removed.

TEST_RELEASE=COMMIT runs a release instead of this version.
"""

import random
import shutil
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest

from raftos.client.files import sender
from tests.network.namespaces import Switch
from tests.network.test_maintenance import FIRST_HOSTS, NEW_HOSTS, Site, installation_under_test, replace_disk
from tests.waiting import wait_until

pytestmark = [pytest.mark.nightly, pytest.mark.root, pytest.mark.timeout(600)]

LARGE_BYTES = 300_000
"""One chunk with a file of its own."""


@pytest.fixture
def site(tmp_path):
    installation = installation_under_test(tmp_path)
    with (
        Switch((*FIRST_HOSTS, *NEW_HOSTS, "client")) as switch,
        closing(Site(switch, tmp_path, installation)) as started,
    ):
        started.bootstrap()
        yield started


def store_of(site, host):
    return site.folder / host / "member/data/files"


def large_chunks(site, host):
    return len(list(store_of(site, host).glob("chunks/*/*")))


def upload_large(site, count):
    """Upload each file to a placement group of its own choice, as separate clients would."""
    with site.client() as client, ThreadPoolExecutor(8) as threads, pytest.MonkeyPatch.context() as patch:
        patch.setattr(sender, "SAME_GROUP_S", 0)
        paths = [f"/three/{number}" for number in range(count)]
        contents = [random.Random(path).randbytes(LARGE_BYTES) for path in paths]
        list(threads.map(client.files.put, paths, contents))


def small_files(folder, count):
    folder.mkdir()
    for number in range(count):
        (folder / str(number)).write_bytes(random.Random(number).randbytes(40_000))
    return folder


def test_check_waits_for_replicas_that_are_queued_behind_a_slow_link(site):
    time.sleep(20)  # A new cluster still changes its placement, which makes the check wait anyway.
    site.switch.shape("c", "4mbit")
    upload_large(site, 70)
    time.sleep(11)  # The check excuses a chunk for ten seconds.
    assert large_chunks(site, "c") < 70
    site.wait_for_check()
    assert large_chunks(site, "c") == 70


def test_check_waits_after_directories_are_removed_and_the_member_stays_ready(site):
    upload_large(site, 50)
    wait_until("it has all chunks", lambda: large_chunks(site, "c") == 50)
    site.switch.shape("c", "4mbit")
    shutil.rmtree(store_of(site, "c") / "chunks")
    time.sleep(10)
    assert site.is_ready("c")
    site.wait_for_check()
    assert large_chunks(site, "c") == 50


def test_store_that_was_emptied_while_stopped_is_new(site):
    upload_large(site, 20)
    wait_until("it has all chunks", lambda: large_chunks(site, "c") == 20)
    site.stop("c")
    for directory in list(store_of(site, "c").glob("chunks/*")):
        shutil.rmtree(directory)
    site.switch.shape("c", "4mbit")
    site.start("c")
    wait_until("it counts as new", lambda: "with a new disk" in site.unready_reason("c"), 40)
    site.wait_for_readiness()
    assert large_chunks(site, "c") == 20


def test_small_files_refill_over_a_slow_link(site):
    with site.client() as client:
        client.files.sync(small_files(site.folder / "small", 100), "/three")
    site.switch.shape("c", "2mbit")
    replace_disk(site, "c")
    wait_until("it is ready", lambda: site.is_ready("c"), 90)
    site.ok("fs", "fsck")


def test_small_files_are_uploaded_over_slow_links(site):
    for host in FIRST_HOSTS:
        site.switch.shape(host, "2mbit")
    site.ok("fs", "sync", small_files(site.folder / "small", 78), "/three")
    with site.client() as client:
        assert client.files.du("/three").files == 78
