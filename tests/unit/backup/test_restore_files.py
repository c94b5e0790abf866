"""Files return from a backup into a running cluster, beside newer work."""

import os

import pytest

from raftos import Client
from raftos.client.backup import restore_files
from raftos.client.core import Core
from raftos.errors import Denied, InvalidInput, NotFound
from raftos.state.domains.files import CHUNK_BYTES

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
    with Client(token=client.access.create_token("user", name="ann").token) as ann:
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
    with Client(token=client.access.create_token("user").token) as user:
        result = user.backup.restore_files(target, "/d")
    assert result.created == ["/d/a"]
    assert "quota of 1000 bytes" in result.skipped["/d"]
