"""A missing collaborator is an error, and errors are told apart by their class."""

import sqlite3
import time
from contextlib import closing

import pytest

from raftos.consensus.memory import MemoryCluster
from raftos.errors import NoSpace, NotReady
from raftos.member.handlers.compaction import CompactionService
from raftos.member.member import Member
from raftos.state import snapshot
from raftos.state.domains import files
from raftos.state.machine import Machine
from tests.unit.api.harness import Api, members_config
from tests.unit.enabling import enabled


async def test_member_without_a_file_store_commits_no_upload(tmp_path):
    with closing(enabled(Machine(tmp_path))) as machine:
        consensus = MemoryCluster().join("id-n1", machine)
        with closing(Member(members_config(tmp_path, ["n1"], "n1"), consensus, machine)) as member:
            commit = files.Commit(upload=b"u" * 16, path="/a", size_bytes=0, sha256="0" * 64)
            with pytest.raises(NotReady):
                await member.submit_own(commit, time.monotonic() + 30)
            assert machine.revision == 0


@pytest.mark.parametrize(
    ("code", "kind"), [(sqlite3.SQLITE_FULL, NoSpace), (sqlite3.SQLITE_CORRUPT, NotReady)]
)
async def test_failed_compaction_is_classified_by_its_cause(tmp_path, monkeypatch, code, kind):
    def fail(*_, **__):
        error = sqlite3.DatabaseError("free some space")
        error.sqlite_errorcode = code
        raise error

    async with Api(tmp_path) as api:
        monkeypatch.setattr(snapshot, "copy_state", fail)
        with pytest.raises(kind):
            await CompactionService(api.member)._replace_state()
