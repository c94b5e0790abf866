"""After a purge, no backup has the contents, even those of an unfinished upload or an expired version."""

import io
import random
from contextlib import closing

import pytest

from raftos.backup.index import open_index
from raftos.backup.repository import Repository, open_target
from raftos.backup.state_copy import open_state_copy
from raftos.client import Client
from raftos.state.domains import files
from raftos.state.domains.files.domain import check, kept_bytes
from raftos.state.tally import STATE_BYTES
from tests.unit.api.harness import TOKEN
from tests.unit.gateways.s3_harness import Served

SECRET = random.Random(1).randbytes(300_000)
KEPT = random.Random(2).randbytes(100_000)


@pytest.fixture
def served(tmp_path):
    with closing(Served(tmp_path)) as served:
        served.run(served.api.member.register())
        yield served


def submit(served, command):
    served.run(served.api.member.submit_own(command, 1e9))


def start_multipart_uploads(served, _client):
    s3 = served.client()
    for key, body in (("other", SECRET), ("shared", KEPT)):
        at = {"Bucket": "data", "Key": key}
        s3.upload_part(**at, UploadId=s3.create_multipart_upload(**at)["UploadId"], PartNumber=1, Body=body)


def interrupt_upload(served, client):
    with closing(io.BytesIO()) as file:
        client.snapshot.save(file)
        with open_state_copy(file) as copy:
            [(name,)] = copy.db.execute("SELECT hash FROM file_chunks WHERE bytes = ?", (len(SECRET),))
    submit(served, files.Claim(bytes(16), 0, 2, (name,), len(SECRET)))


def expire_copies(served, client):
    client.files.mkdir("/bucket")
    client.files.set("/bucket", keep_s=0)
    for path in ("/bucket/file", "/bucket/folder/deep/file"):
        client.files.put(path, SECRET)
    client.files.rm("/bucket/file")
    client.files.rm("/bucket/folder", recursive=True)
    for command in served.run(served.api.member.reads.due(served.api.consensus.cluster_time_ms() + 1)):
        submit(served, command)


def other_bytes(snapshot):
    """Check the state's file tables, and return the bytes that it counts for all other tables."""
    with open_state_copy(snapshot) as copy:
        assert list(check(copy.db)) == []
        [(counted,)] = copy.db.execute("SELECT value FROM tallies WHERE name = ?", (STATE_BYTES,))
        return counted - kept_bytes(copy.db)


@pytest.mark.parametrize("hold", [start_multipart_uploads, interrupt_upload, expire_copies])
def test_backup_after_a_purge_lacks_the_contents(served, target, tmp_path, caplog, hold):
    with Client([served.endpoint], token=TOKEN) as client:
        client.files.put("/data/kept", KEPT)
        client.files.put("/data/leaked", SECRET)
        hold(served, client)
        client.files.rm("/data/leaked")
        submit(served, files.Purge("/data/leaked", only_path=True))
        client.snapshot.save(live := io.BytesIO())
        backup = client.backup.create(target)
        assert backup.complete
        assert backup.added_bytes < len(SECRET)
        with open_index(Repository(open_target(target), None)) as index:
            stored = [index.read(each.hash) for pack in index.packs for each in index.in_pack(pack)]
        assert not any(SECRET[:1000] in bytes(chunk) for chunk in stored)
        assert client.backup.verify(target).problems == []
        client.backup.get(target, "/data/kept", tmp_path / "kept")
        assert (tmp_path / "kept").read_bytes() == KEPT
        client.backup.export_state(target, tmp_path / "state")
        with (tmp_path / "state").open("rb") as state:
            assert other_bytes(state) == other_bytes(live)
        client.files.purge("/data")
        assert "unfinished" not in caplog.text
