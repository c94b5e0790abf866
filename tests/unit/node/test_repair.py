"""When a member may repair itself, and what it keeps."""

import asyncio
import errno
import os
import shutil
import time
from contextlib import closing, nullcontext

import pytest
from msgspec.structs import replace

from raftos.config import load, save
from raftos.consensus.journal import FileStorage, scrub
from raftos.consensus.startup import open_data
from raftos.encryption.storage import declare_plaintext
from raftos.errors import StartupError
from raftos.host.rejoin import retire
from raftos.host.retained import drop_config, restore_config, with_former_settings
from raftos.node.directory import DataDirectory
from raftos.node.repair import mounts, steps
from raftos.node.repair.record import RepairRecord
from raftos.node.repair.watcher import has_taken_a_place
from raftos.rpc.base import MEMBER
from raftos.rpc.cluster import REMOVE
from raftos.state.domains import agents
from raftos.state.domains.members import RemovedMember
from raftos.state.space import floor_bytes
from raftos_cli.dev.faults import flip_journal_bit
from tests.unit.api import restricted
from tests.unit.api.harness import Api, members_config
from tests.unit.consensus import journals


@pytest.fixture
def record(tmp_path, monkeypatch):
    for table in ("MOUNTED", "FSTAB"):
        monkeypatch.setattr(mounts, table, tmp_path / table)
    mounts.MOUNTED.write_text(f"/dev/root / ext4 rw 0 0\n/dev/sdb {tmp_path}/my\\040node/data ext4 rw 0 0\n")
    data = tmp_path / "my node/data"
    config = replace(members_config(data, ["n1"], "n1"), data_dir=str(data))
    with DataDirectory(config) as directory:
        directory.claim()
        opened = open_data(data, config.cluster_id, config.member_id)
    for part in (opened.journal, opened.snapshots, opened.machine):
        part.close()
    save(file := data.with_name("member.json"), config)
    RepairRecord(file, config).note_start(is_first=True)
    return RepairRecord(file, config)


def finish(record):
    """Restart with a pending repair."""
    assert asyncio.run(steps.Repairer(RepairRecord(record.config_file, record.config)).run(None))


def test_unmounted_directory_is_not_taken_for_an_empty_one(record):
    shutil.rmtree(record.data)
    assert record.obstacle(rejoins=True) is None
    mounts.MOUNTED.write_text("/dev/root / ext4 rw 0 0\n")
    assert "unmounted" in record.obstacle(rejoins=True)
    record.contents.mount = ""  # The last start was that of an older version.
    assert "unmounted" in record.obstacle(rejoins=True)


def test_fstab_reveals_an_unmounted_volume(record, tmp_path):
    mounts.FSTAB.write_text(f"#a {tmp_path}\n\n/swap none swap\nUUID=1 {tmp_path}/my\\040node/data/ ext4\r\n")
    assert mounts.unmounted(record.data) is None
    mounts.MOUNTED.write_text("/dev/root / ext4 rw 0 0\n")
    assert mounts.unmounted(record.data) == str(record.data)


def test_fourth_repair_of_a_day_names_the_disk(record):
    for _ in range(3):
        assert record.obstacle(rejoins=False) is None
        record.begin("damaged", "voter", rejoins=False)
    assert "/dev/sdb" in record.obstacle(rejoins=False)
    record.contents.repairs[0].at_s -= 25 * 3600
    assert record.obstacle(rejoins=False) is None


def test_rebuilds_keep_the_journal_and_the_last_damaged_states(record):
    (manual := record.data.with_name("data.was-0")).mkdir()
    for number in range(4):
        (record.data / "state").mkdir(exist_ok=True)
        (record.data / "corrupt.json").write_text(str(number))
        record.begin("damaged", "voter", rejoins=False)
        finish(record)
        assert RepairRecord(record.config_file, record.config).pending is None
    assert sorted(each.read_text() for each in record.data.glob("*/*/corrupt.json")) == ["1", "2", "3"]
    assert [each.exists() for each in (manual, record.data / "journal", record.data / "state")] == [1, 1, 0]


def test_rejoin_moves_nothing_until_the_cluster_has_admitted_it(record):
    record.begin("damaged", "voter", rejoins=True)
    with pytest.raises(StartupError, match="not finished"):
        finish(record)
    assert not (record.data / "damaged").exists()
    assert RepairRecord(record.config_file, replace(record.config, auto_repair=False)).pending is None


def test_lost_configuration_is_restored_but_not_a_dropped_one(record):
    before = record.config_file.read_bytes()
    record.config_file.unlink()
    assert restore_config(record.config_file)
    assert record.config_file.read_bytes() == before
    drop_config(record.config_file, record.data)
    assert not restore_config(record.config_file)


def test_scrub_finds_a_flipped_bit(record, monkeypatch):
    monkeypatch.setattr(scrub, "CONFIRM_S", 0)
    assert scrub.find_damage(record.data / "journal", lambda: None) is None
    flip_journal_bit(record.data)
    assert "damaged" in scrub.find_damage(record.data / "journal", lambda: None)


def test_repair_that_could_not_finish_does_not_begin(record):
    (record.data / "agent").symlink_to(record.data.parent)
    assert "cannot be moved" in record.obstacle(rejoins=True)
    (record.config_file.with_suffix(".repairs.new") / "in the way").mkdir(parents=True)
    with pytest.raises(StartupError, match="cannot be written"):
        record.obstacle(rejoins=False)


@pytest.mark.parametrize(
    ("member_id", "name", "at_s", "expected"),
    [
        ("old", "n9", 9_990, False),
        ("old", "n1", 9_990, True),
        ("old", "n1", 5, False),
        ("id-n2", "n2", 0, True),
    ],
)
def test_new_member_replaces_at_most_one_voter(tmp_path, member_id, name, at_s, expected):
    config, removed = (
        members_config(tmp_path, ["n1", "n2"], "n1"),
        RemovedMember(member_id, name, 1000 * at_s),
    )
    assert has_taken_a_place(config, 10_000, [member_id], [removed]) == expected


async def test_scrub_finds_each_missing_segment_but_no_compacted_one(tmp_path):
    with closing(
        journals.open_journal(FileStorage(tmp_path), segment_bytes=journals.TWO_ENTRIES_BYTES)
    ) as journal:
        journals.fill(journal, 12)
        journal.trim(7)
        assert journals.remove(journal)
        assert await scrub.find_missing(tmp_path, journal) is None
        for segment in sorted(tmp_path.iterdir(), reverse=True):
            segment.unlink()
            assert segment.name in await scrub.find_missing(tmp_path, journal)


def test_pending_repair_moves_nothing_while_the_disk_is_unmounted(record):
    record.begin("damaged", "voter", rejoins=False)
    mounts.MOUNTED.write_text("/dev/root / ext4 rw 0 0\n")
    with pytest.raises(StartupError, match="unmounted"):
        finish(record)
    assert (record.data / "state").exists()


def test_repair_that_cannot_be_recorded_is_not_pending(record):
    (record.config_file.with_suffix(".repairs.new") / "in the way").mkdir(parents=True)
    with pytest.raises(StartupError):
        record.begin("damaged", "voter", rejoins=True)
    assert record.pending is None


def test_unreadable_record_permits_no_rejoin_of_an_empty_directory(record):
    record.config_file.with_suffix(".repairs").write_text("{")
    shutil.rmtree(record.data)
    assert "unmounted" in RepairRecord(record.config_file, record.config).obstacle(rejoins=True)


def test_rejoin_needs_an_address_and_a_replaceable_configuration(record):
    hidden = RepairRecord(record.config_file, replace(record.config, advertised_peer_address=""))
    assert "no peer address" in hidden.obstacle(rejoins=True)
    point = str(record.config_file).replace(" ", "\\040")
    mounts.MOUNTED.write_text(f"{mounts.MOUNTED.read_text()}/dev/sdc {point} ext4 rw 0 0\n")
    assert "cannot be replaced" in record.obstacle(rejoins=True)
    assert record.obstacle(rejoins=False) is None


def test_configuration_of_another_member_is_not_restored(record):
    record.config_file.unlink()
    identity = record.data / "identity.json"
    identity.write_text(identity.read_text().replace("id-n1", "id-n2"))
    assert not restore_config(record.config_file)
    assert not record.config_file.exists()


@pytest.mark.parametrize("has_moved", [False, True])
def test_rejoined_member_listens_as_before_unless_it_has_moved(record, has_moved):
    old = record.config
    new = replace(
        old,
        api_address="0.0.0.0:2",
        peer_address="0.0.0.0:3",
        advertised_endpoint="http://127.0.0.2:2" if has_moved else old.effective_endpoint,
        advertised_peer_address="127.0.0.2:3" if has_moved else old.effective_peer_address,
    )
    drop_config(record.config_file, record.data)
    merged = with_former_settings(new, record.config_file.parent)
    expected = new if has_moved else old
    assert merged.api_address == expected.api_address
    assert merged.peer_address == expected.peer_address


def test_copy_at_another_address_does_not_replace_its_original(record, tmp_path):
    copy = RepairRecord(record.config_file, replace(record.config, advertised_peer_address="127.0.0.2:1"))

    async def scenario(api, client):
        await api.member.register()
        await steps.Repairer(record)._check_address(client._core)
        with pytest.raises(StartupError, match="may be a copy"):
            await steps.Repairer(copy)._check_address(client._core)

    restricted.run(tmp_path / "cluster", scenario)


def test_scrub_reports_an_io_error_as_damage_and_raises_other_errors(record, monkeypatch):
    def fail(*_arguments):
        raise OSError(number, os.strerror(number))

    monkeypatch.setattr(scrub, "CONFIRM_S", 0)
    monkeypatch.setattr(os, "pread", fail)
    number = errno.EIO
    assert "damaged" in scrub.find_damage(record.data / "journal", lambda: None)
    number = errno.ENOMEM
    with pytest.raises(OSError, match=os.strerror(number)):
        scrub.find_damage(record.data / "journal", lambda: None)


def test_repair_needs_room_for_a_new_copy(record, monkeypatch):
    """Only a rejoin also needs room for a snapshot."""
    disk = shutil.disk_usage(record.data)
    nearly_full = disk._replace(free=floor_bytes(disk.total) // 4 + 2**21)
    monkeypatch.setattr(shutil, "disk_usage", lambda _path: nearly_full)
    (record.data / "snapshots/large").write_bytes(bytes(2**21))
    assert "needs 3 MiB" in record.obstacle(rejoins=True)
    assert record.obstacle(rejoins=False) is None


async def test_rejoined_founder_keeps_its_endpoint(record, tmp_path, monkeypatch):
    record.begin("damaged", "learner", rejoins=True)
    repair = record.pending
    repairer = steps.Repairer(record)
    async with (
        Api(tmp_path / "cluster", names=["n2", "n3", "n1"]) as api,
        restricted.client_of(api) as client,
    ):
        monkeypatch.setattr(repairer, "_client", lambda: nullcontext(client._core))
        await repairer._rejoin(repair, repair.new_id, is_resumed=False)
    rejoined = load(record.config_file)
    assert rejoined.member_id == repair.new_id
    assert rejoined.effective_endpoint == record.config.voters[0].endpoint


@pytest.mark.parametrize("declaration", ["option", "setting"])
async def test_rejoin_beside_an_encrypted_member_needs_a_key_or_plaintext(
    record, tmp_path, monkeypatch, declaration
):
    """No member has recorded its disk, as at level 13, so the senders do not enforce encryption."""
    shutil.rmtree(record.data)
    record.data.mkdir()
    record.begin("lost", "learner", rejoins=True)
    repair = record.pending
    async with (
        Api(tmp_path / "cluster", names=["n2", "n3", "n1"]) as api,
        restricted.client_of(api) as client,
    ):
        monkeypatch.setattr(steps.Repairer, "_client", lambda _: nullcontext(client._core))
        await api.member.submit_own(agents.Register(1, "id-n3", "n3", labels={agents.ENCRYPTED: "yes"}), 1e9)
        with pytest.raises(StartupError, match="n1 would store its data unencrypted"):
            await steps.Repairer(record)._rejoin(repair, repair.new_id, is_resumed=False)
        assert load(record.config_file).member_id == repair.member_id
        if declaration == "option":
            declare_plaintext(record.data)
        else:
            record.config = replace(record.config, plaintext=True)
        await steps.Repairer(record)._rejoin(repair, repair.new_id, is_resumed=True)
    assert load(record.config_file).member_id == repair.new_id


async def test_rejoin_sends_no_heartbeat_if_another_agent_has_the_name(tmp_path, monkeypatch):
    requested = []
    async with Api(tmp_path) as api, restricted.client_of(api) as client:
        await api.member.submit(MEMBER, [(None, agents.Register(1, "other", "n2"))], time.monotonic() + 30)
        assert (await client._core.query(agents.Get("n2"), agents.Agent)).id == "other"
        ask = client._core.ask

        def recorded(rpc, request):
            assert rpc is REMOVE
            requested.append(rpc)
            return ask(rpc, request)

        monkeypatch.setattr(client._core, "ask", recorded)
        await retire(client._core, "id-n2", "n2", ran_here=True)
    assert requested == [REMOVE]
