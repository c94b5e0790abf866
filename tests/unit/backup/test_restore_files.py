"""Files return from a backup into a running cluster, beside newer work."""

import asyncio
import os
import threading

import pytest

from raftos import AsyncClient, Client
from raftos.chunks.content import name_of
from raftos.chunks.disk import Disk
from raftos.client.backup import lost_contents, restore_files
from raftos.client.core import Core
from raftos.client.files.bundler import Chunk
from raftos.client.files.salvage import Extent
from raftos.errors import Denied, InvalidInput, NoQuorum, NotFound
from raftos.state.domains.files import CHUNK_BYTES, BucketRules, LifecycleRule, SetRules
from tests.unit.backup.stored_backups import give_away
from tests.waiting import wait_until

LARGE = os.urandom(CHUNK_BYTES + 1)


def lose(client, path):
    client.files.rm(path, recursive=True)
    client.files.purge(path)


@pytest.fixture
def backed_up(client, target):
    client.files.put_many((f"/d/{name}", name.encode()) for name in "abc")
    client.backup.create(target)


def test_only_missing_files_are_created(client, target, backed_up):
    client.files.put("/d/a", b"newer")
    lose(client, "/d/b")
    result = client.backup.restore_files(target, "/d")
    assert result.created == ["/d/b"]
    assert result.kept == ["/d/a"]
    assert result.same == ["/d/c"]
    assert client.files.cat("/d/a") == b"newer"
    assert client.files.cat("/d/b") == b"b"


@pytest.mark.slow
def test_dry_run_predicts_an_overwrite(client, target, backed_up):
    client.files.put("/d/a", b"newer")
    lose(client, "/d/b")
    lose(client, "/d/c")
    client.files.put("/d/c/inner", b"newer")
    preview = client.backup.restore_files(target, "/d", overwrite=True, dry_run=True)
    assert preview.replaced == ["/d/a"]
    assert list(preview.skipped) == ["/d/c"]
    assert client.backup.restore_files(target, "/d", overwrite=True) == preview
    assert client.files.cat("/d/a") == b"a"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("path", "to", "copy"), [("/", "/x", "/x/d/a"), ("/d/", "/", "/a"), ("/d/a", "/x/y", "/x/y")]
)
def test_other_destination(client, target, backed_up, path, to, copy):
    assert not client.backup.restore_files(target, path, to=to).skipped
    assert client.files.cat(copy) == b"a"


@pytest.mark.slow
def test_bad_input_changes_nothing(client, target, backed_up):
    with pytest.raises(NotFound):
        client.backup.restore_files(target, "/typo")
    for path, to in (("", None), ("/d", ""), ("/d", "/x/../y")):
        with pytest.raises(InvalidInput):
            client.backup.restore_files(target, path, to=to)
    assert client.files.du().files == 3


@pytest.mark.slow
@pytest.mark.parametrize("size_bytes", [1, len(LARGE)])
def test_concurrent_write_wins(client, target, monkeypatch, size_bytes):
    monkeypatch.setattr(restore_files, "BATCH", 1)
    client.files.put_many([("/d/a", b"a"), ("/d/b", LARGE[:size_bytes])])
    client.backup.create(target)
    lose(client, "/d")
    with Client() as other:
        pending = [b"newer"]

        def write_once(*_):
            if pending:
                other.files.put("/d/b", pending.pop())

        result = client.backup.restore_files(target, "/d", progress=write_once)
    assert list(result.skipped) == ["/d/b"]
    assert client.files.cat("/d/b") == b"newer"


@pytest.mark.slow
def test_interrupted_restore_is_repeated_with_modes_times_and_links(client, target, tmp_path):
    site = tmp_path / "site"
    (site / "bin/empty").mkdir(parents=True)
    (site / "bin/large").write_bytes(LARGE)
    (site / "bin/é").touch(0o751)
    (site / "bin").chmod(0o700)
    (site / "link").symlink_to("bin")
    client.files.sync(site, "/site", links=True)
    client.files.set("/site", keep_s=5)
    client.backup.create(target)
    lose(client, "/site")

    def interrupt(done_bytes, _total_bytes):
        if done_bytes > 100:
            raise InterruptedError

    with pytest.raises(InterruptedError):
        client.backup.restore_files(target, "/site/bin", progress=interrupt)
    assert client.backup.restore_files(target, "/site").created == ["/site/bin/large", "/site/link"]
    assert client.files.sync(site, "/site", links=True, dry_run=True).changes == ()
    assert client.files.cat("/site/bin/large") == LARGE
    assert client.files.status("/site").keep_ms == 5000


@pytest.mark.slow
@pytest.mark.parametrize("has_mode", [False, True])
def test_interruption_after_the_first_command_keeps_the_policy(
    client, target, tmp_path, monkeypatch, has_mode
):
    client.files.put("/d/inner/a", b"a")
    if has_mode:
        (tmp_path / "site").mkdir(0o700)
        client.files.sync(tmp_path / "site", "/d")
    client.files.set("/d", keep_s=5, quota_bytes=1000)
    client.backup.create(target)
    lose(client, "/d")
    send = Core.command

    async def send_and_stop(*arguments, **options):
        await send(*arguments, **options)
        raise InterruptedError

    with monkeypatch.context() as patch:
        patch.setattr(Core, "command", send_and_stop)
        with pytest.raises(InterruptedError):
            client.backup.restore_files(target, "/d")
    assert client.backup.restore_files(target, "/d").folders == []
    assert client.files.status("/d").keep_ms == 5000
    assert client.files.status("/d").quota_bytes == 1000


@pytest.mark.slow
def test_user_cannot_set_a_policy_through_a_backup(client, target):
    client.files.put("/d/a", b"a")
    client.files.set("/d", quota_bytes=1000)
    client.backup.create(target)
    lose(client, "/d")
    with Client(token=client.access.create_token("user", policies=["unrestricted"], name="ann").token) as ann:
        assert ann.backup.restore_files(target, "/d").created == ["/d/a"]
    assert client.files.status("/d").quota_bytes is None


@pytest.mark.slow
def test_damaged_file_is_named_and_the_others_return(client, target):
    client.files.put_many([("/d/a", b"a"), ("/d/large", LARGE)])
    client.backup.create(target)
    lose(client, "/d")
    for pack in target.glob("packs/*"):
        pack.write_bytes(pack.read_bytes().replace(LARGE[1000:1020], bytes(20)))
    result = client.backup.restore_files(target, "/d")
    assert list(result.skipped) == ["/d/large"]
    assert [each.name for each in client.files.ls("/d")] == ["a"]
    assert client.backup.status().damaged


@pytest.mark.slow
def test_restricted_user_restores_only_granted_paths(client, target):
    client.files.mkdir("/team/d")
    client.files.put_many([("/team/d/a", b"a"), ("/team/d/large", LARGE)])
    client.backup.create(target)
    lose(client, "/team")
    client.access.set_policy("team", write=["files:/team/d"])
    token = client.access.create_token("user", name="ann", policies=["team"])
    with Client(token=token.token) as ann:
        assert ann.backup.restore_files(target, "/team/d").created == ["/team/d/a", "/team/d/large"]
        with pytest.raises(Denied):
            ann.backup.restore_files(target, "/team/d", to="/other")


def test_folder_policy_that_a_user_cannot_set_is_a_failure(client, target):
    client.files.put("/d/a", b"a")
    client.files.set("/d", quota_bytes=1000)
    client.backup.create(target)
    lose(client, "/d")
    with Client(token=client.access.create_token("user", policies=["unrestricted"]).token) as user:
        result = user.backup.restore_files(target, "/d")
    assert result.created == ["/d/a"]
    assert "quota of 1000 bytes" in result.skipped["/d"]


def chunks_on(disk):
    return frozenset(name for part in range(256) for name in disk.names(part))


@pytest.fixture
def lose_chunks(monkeypatch):
    """Return a function that deletes all chunks from every disk, except that of the contents `intact`."""
    disks = set()
    has = Disk.has
    # A member that noticed its loss during the removal would fetch the chunks from the next disk.
    removal = threading.Lock()

    def note_disk(disk, names):
        with removal:
            disks.add(disk)
            return has(disk, names)

    def is_replicated():
        return len(disks) == 3 and len(set(map(chunks_on, disks))) == 1

    def remove():
        wait_until("every member has every chunk", is_replicated)
        with removal:
            for disk in disks:
                disk.remove(chunks_on(disk) - {name_of(b"intact")})

    monkeypatch.setattr(Disk, "has", note_disk)
    return remove


@pytest.fixture
def lost(client, target, lose_chunks):
    """Two backed-up files whose chunks have vanished, beside an intact one."""
    client.files.put_many([("/d/intact", b"intact"), ("/d/large", LARGE), ("/d/small", b"small")])
    client.backup.create(target)
    lose_chunks()


@pytest.mark.slow
def test_lost_contents_are_repaired_whatever_the_time_mode_or_name(client, target, tmp_path, lose_chunks):
    (site := tmp_path / "site").mkdir()
    for name in ("chmod", "moved", "touched"):
        (site / name).write_text(name)
    client.files.sync(site, "/d")
    client.backup.create(target)
    (site / "chmod").chmod(0o600)
    os.utime(site / "touched", (1, 1))
    client.files.sync(site, "/d")
    client.files.mv("/d/moved", "/d/renamed")
    client.files.put("/d/moved", b"intact")
    lose_chunks()
    preview = client.backup.restore_files(target, "/d", dry_run=True)
    assert preview.repaired == ["/d/chmod", "/d/renamed", "/d/touched"]
    assert preview.kept == ["/d/chmod", "/d/moved", "/d/touched"]
    assert not preview.skipped
    assert client.backup.restore_files(target, "/d") == preview
    assert [client.files.cat(path) for path in preview.repaired] == [b"chmod", b"moved", b"touched"]


@pytest.mark.slow
def test_changed_file_gets_what_the_backup_has_and_is_skipped(client, target, lose_chunks):
    client.files.put("/d/grown", LARGE * 2)
    client.backup.create(target)
    client.files.put_many([("/d/grown", LARGE * 2 + b"more"), ("/d/new", b"new")])
    lose_chunks()
    lost = dict.fromkeys(["/d/grown", "/d/new"], restore_files.STILL_LOST)
    assert client.backup.restore_files(target, "/d", dry_run=True).skipped == lost
    result = client.backup.restore_files(target, "/d")
    assert result.skipped == lost
    assert not result.repaired
    with client.files.open("/d/grown") as file:
        assert file.read(100) == LARGE[:100]


@pytest.mark.slow
def test_lost_file_that_is_a_prefix_of_the_backups_is_repaired(client, target, lose_chunks):
    client.files.put("/d/cut", b"head and tail")
    client.backup.create(target)
    client.files.put("/d/cut", b"head")
    lose_chunks()
    assert client.backup.restore_files(target, "/d").repaired == ["/d/cut"]
    assert client.files.cat("/d/cut") == b"head"


def test_lost_contents_are_repaired_in_the_same_version(client, target, lost):
    before = client.files.status("/d/large")
    preview = client.backup.restore_files(target, "/d", dry_run=True)
    assert preview.repaired == ["/d/large", "/d/small"]
    assert preview.same == ["/d/intact"]
    assert client.backup.restore_files(target, "/d") == preview
    assert client.files.cat("/d/large") == LARGE
    assert client.files.cat("/d/small") == b"small"
    assert client.files.status("/d/large") == before
    assert not client.backup.restore_files(target, "/d").repaired


@pytest.mark.slow
def test_repair_continues_after_a_file_whose_members_are_unresponsive(client, target, lost, monkeypatch):
    store = restore_files.Sender.store

    async def fail_once(*_):
        monkeypatch.setattr(restore_files.Sender, "store", store)
        raise NoQuorum("too few replicas are available")

    monkeypatch.setattr(restore_files.Sender, "store", fail_once)
    monkeypatch.setattr(restore_files, "CHUNKS_AT_ONCE", 1)
    result = client.backup.restore_files(target, "/d")
    assert result.repaired == ["/d/small"]
    assert result.skipped == {"/d/large": restore_files.UNCONFIRMED}
    assert result.same == ["/d/intact"]


@pytest.mark.slow
def test_lost_contents_that_the_backup_lacks_are_a_failure(client, target, lost):
    for pack in target.glob("packs/*"):
        pack.write_bytes(pack.read_bytes().replace(LARGE[1000:1020], bytes(20)))
    result = client.backup.restore_files(target, "/d")
    assert list(result.skipped) == ["/d/large"]
    assert result.repaired == ["/d/small"]
    assert result.same == ["/d/intact"]


@pytest.mark.slow
def test_policy_that_hides_chunks_gives_a_warning(client, target, lost, caplog):
    client.access.set_policy("team", write=["files:/d"])
    with Client(token=client.access.create_token("user", name="ann", policies=["team"]).token) as ann:
        result = ann.backup.restore_files(target, "/d")
    assert len(result.same) == 3
    assert not result.skipped
    assert "hides the chunks" in caplog.text


@pytest.mark.parametrize("source_bytes", [1, 7, 30, 100])
def test_lost_chunks_are_cut_at_their_own_boundaries(source_bytes):
    content = bytes(range(100))
    source = [Chunk(b"", memoryview(content)[at : at + source_bytes]) for at in range(0, 100, source_bytes)]
    pieces = [content[:3], content[3:40], content[70:72], content[72:]]
    extents = [Extent("/a", piece[0], len(piece), name_of(piece), 0) for piece in pieces]
    assert [chunk.data for chunk in lost_contents.cut(iter(source), extents)] == pieces
    assert pieces[-1] not in [chunk.data for chunk in lost_contents.cut(iter(source[:-1]), extents)]


@pytest.mark.slow
def test_mode_and_rules_that_do_not_return_are_named(client, target, tmp_path, caplog):
    async def set_rules():
        async with AsyncClient() as other:
            rule = LifecycleRule(id="old", prefix="", days=30)
            await other._core.command(SetRules("/bucket", lifecycle=(rule,)), BucketRules)

    (tmp_path / "site").mkdir(0o700)
    (tmp_path / "site/a").touch()
    client.files.sync(tmp_path / "site", "/bucket")
    asyncio.run(set_rules())
    client.backup.create(target)
    client.backup.restore_files(target, "/bucket")
    assert "not restored" not in caplog.text
    lose(client, "/bucket")
    client.files.put("/bucket/new", b"new")
    assert client.backup.restore_files(target, "/bucket").created == ["/bucket/a"]
    assert "it was 0700" in caplog.text
    assert "lifecycle rules of '/bucket'" in caplog.text


@pytest.mark.slow
def test_file_restored_to_a_path_with_a_trailing_slash_gives_a_warning(client, target, backed_up, caplog):
    assert client.backup.restore_files(target, "/d/a", to="/new/").created == ["/new"]
    assert "append the file's name" in caplog.text


def test_namesake_gets_no_files_of_the_removed_owner(client, target):
    client.access.put_user("ann", "user")
    client.access.remove_user("ann")  # The backup already has the second ann.
    client.access.put_user("ann", "user")
    client.access.put_user("bob", "user")
    client.access.put_user("cid", "user")
    client.teams.create("lab")
    paths = ["/.jobs/bob/a", "/home/ann/a", "/home/bob/a", "/home/cid/a", "/lab/a", "/labels/a"]
    client.files.put_many((path, b"private") for path in paths)
    client.backup.create(target)
    for folder in ("/.jobs", "/home", "/lab", "/labels"):
        lose(client, folder)
    client.access.remove_user("bob")
    client.access.remove_user("cid")
    client.teams.delete("lab")
    client.access.put_user("bob", "user")
    client.teams.create("lab", adopt=True)

    result = client.backup.restore_files(target, "/", overwrite=True)
    assert result.created == ["/home/ann/a", "/home/cid/a", "/labels/a"]
    assert sorted(result.skipped) == ["/.jobs/bob", "/home/bob", "/lab"]
    assert list(client.backup.restore_files(target, "/home/bob/a").skipped) == ["/home/bob"]
    assert client.backup.restore_files(target, "/home/bob", to="/former").created == ["/former/a"]


@pytest.fixture
def first_ann(client):
    client.access.put_user("ann", "user")
    client.files.put("/home/ann/a", b"private")


@pytest.mark.parametrize("role", ["operator", "user"])
def test_namesake_is_recognized_without_an_admin(client, file_cluster, target, first_ann, role):
    client.backup.create(target)
    lose(client, "/home/ann")
    client.access.remove_user("ann")
    client.access.put_user("ann", "user")
    token = client.access.create_token(role, policies=["unrestricted"]).token
    with Client(file_cluster, token=token) as other:
        assert list(other.backup.restore_files(target, "/home").skipped) == ["/home/ann"]


@pytest.mark.parametrize("is_reused_in_backup", [False, True])
def test_namesake_gets_no_files_that_were_left_before_the_backup(
    client, target, first_ann, is_reused_in_backup
):
    client.access.remove_user("ann")
    if is_reused_in_backup:
        client.access.put_user("ann", "user")
    client.backup.create(target)
    client.access.purge_removed("ann")
    client.access.put_user("ann", "user")
    assert client.access.check("user:ann", "read", "files:/home/ann/a").allowed
    assert list(client.backup.restore_files(target, "/home").skipped) == ["/home/ann"]


def test_user_who_has_inherited_the_name_gets_its_files(client, target, first_ann):
    client.backup.create(target)
    lose(client, "/home/ann")
    client.access.remove_user("ann")
    client.access.put_user("ann", "user")
    client.access.transfer_removed("ann", "ann")
    assert client.backup.restore_files(target, "/home").created == ["/home/ann/a"]


def test_namesake_in_another_cluster_gets_files_only_at_a_named_destination(client, target, first_ann):
    client.teams.create("lab")
    client.files.put_many([("/lab/a", b"private"), ("/docs/a", b"shared")])
    client.backup.create(target)
    give_away(target)
    for folder in ("/home", "/lab", "/docs"):
        lose(client, folder)

    result = client.backup.restore_files(target, "/")
    assert result.created == ["/docs/a"]
    assert sorted(result.skipped) == ["/home/ann", "/lab"]
    assert client.backup.restore_files(target, "/", to="/").created == ["/home/ann/a", "/lab/a"]


def test_team_that_is_newer_than_the_backup_gets_files_only_at_a_named_destination(client, target):
    client.files.put("/payroll/a", b"private")
    client.backup.create(target)
    lose(client, "/payroll")
    client.teams.create("payroll")
    assert list(client.backup.restore_files(target, "/").skipped) == ["/payroll"]
    assert client.backup.restore_files(target, "/payroll", to="/payroll").created == ["/payroll/a"]


def test_named_destination_does_not_give_files_to_a_known_namesake(client, target, first_ann):
    client.backup.create(target)
    lose(client, "/home/ann")
    client.access.remove_user("ann")
    client.access.put_user("ann", "user")
    assert list(client.backup.restore_files(target, "/home", to="/home").skipped) == ["/home/ann"]
