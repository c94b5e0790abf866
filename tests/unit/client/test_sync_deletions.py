"""What a sync with `delete` keeps: excluded entries, and those that it could not list or copy."""

import errno
import os
import shutil
from contextlib import contextmanager
from functools import partial

import pytest

from raftos.client.files.excludes import Excludes
from raftos.client.files.local_names import LocalNames
from raftos.client.files.trees import scan_local
from raftos.errors import Conflict, InvalidInput, NotFound
from raftos.state.domains.files import Walk
from tests.unit.api.restricted import run

NAMES = {"extra", "sub/a", "sub/b", "top"}


@pytest.fixture
def local(tmp_path):
    (tmp_path / "local/sub").mkdir(parents=True)
    for name in NAMES:
        (tmp_path / "local" / name).write_text(name)
    return tmp_path / "local"


def files_in(folder):
    return {str(each.relative_to(folder)) for each in folder.rglob("*") if each.is_file()}


async def stored(fs):
    return {name for name in NAMES if await fs.version(f"/d/{name}")}


def after_local_listing(monkeypatch, folder, change):
    """Call `change()` once the names in a directory have been read."""
    scandir = os.scandir

    @contextmanager
    def listing(path):
        with scandir(path) as entries:
            yield entries
        monkeypatch.setattr(os, "scandir", scandir)
        change()

    monkeypatch.setattr(os, "scandir", lambda path: listing(path) if path == folder else scandir(path))


def during_stored_listing(monkeypatch, fs, page, before, after=None):
    """List one entry a page. Await `before()` and `after()` around the query for a (folder, cursor)."""
    query = fs._core.query

    async def interrupted(request, *arguments, **options):
        if not isinstance(request, Walk):
            return await query(request, *arguments, **options)
        is_chosen = (request.path, request.after) == page
        if is_chosen:
            await before()
        try:
            short = Walk(request.path, after=request.after, deep=False, limit=1)
            return await query(short, *arguments, **options)
        finally:
            if is_chosen and after:
                await after()

    monkeypatch.setattr(fs._core, "query", interrupted)


@pytest.mark.parametrize(
    ("page", "returns"),
    [
        (("/d/sub", ""), False),
        pytest.param(("/d", ""), False, marks=pytest.mark.slow),
        pytest.param(("/d", "extra"), True, marks=pytest.mark.slow),
    ],
)
def test_download_fails_if_its_source_moves_during_the_listing(tmp_path, local, monkeypatch, page, returns):
    async def scenario(_api, client):
        fs = client.files
        await fs.sync(local, "/d")
        move_back = partial(fs.mv, "/moved", "/d") if returns else None
        during_stored_listing(monkeypatch, fs, page, partial(fs.mv, "/d", "/moved"), move_back)
        with pytest.raises(NotFound):
            await fs.sync(local, "/d", down=True, delete=True)

    run(tmp_path, scenario)
    assert files_in(local) == NAMES


@pytest.mark.slow
@pytest.mark.parametrize("cursor", ["", "a"])
def test_download_keeps_a_folder_that_is_missing_for_a_moment(tmp_path, local, monkeypatch, cursor):
    async def scenario(_api, client):
        fs = client.files
        await fs.sync(local, "/d", exclude=["extra"])
        moves = partial(fs.mv, "/d", "/moved"), partial(fs.mv, "/moved", "/d")
        during_stored_listing(monkeypatch, fs, ("/d/sub", cursor), *moves)
        done = await fs.sync(local, "/d", down=True, delete=True, force=True)
        assert files_in(local) == NAMES - {"extra"}
        assert done.sent == 0
        assert done.deleted == 1
        assert done.vanished == ("/d/sub",)

    run(tmp_path, scenario)


@pytest.mark.slow
def test_upload_fails_if_its_source_moves_during_the_listing(tmp_path, local, monkeypatch):
    async def scenario(_api, client):
        await client.files.sync(local, "/d")
        after_local_listing(monkeypatch, local, lambda: local.rename(tmp_path / "moved"))
        with pytest.raises(FileNotFoundError):
            await client.files.sync(local, "/d", delete=True)
        assert await stored(client.files) == NAMES

    run(tmp_path, scenario)


def test_upload_leaves_a_directory_that_vanishes_to_the_next_sync(tmp_path, local, monkeypatch):
    async def scenario(_api, client):
        fs = client.files
        await fs.sync(local, "/d")
        (local / "extra").unlink()
        after_local_listing(monkeypatch, local, lambda: shutil.rmtree(local / "sub"))
        done = await fs.sync(local, "/d", delete=True)
        assert await stored(fs) == NAMES - {"extra"}
        assert done.skipped == ()
        assert done.vanished == (str(local / "sub"),)
        await fs.sync(local, "/d", delete=True)
        assert await stored(fs) == {"top"}

    run(tmp_path, scenario)


def test_unusable_root_is_not_listed_as_empty(local, monkeypatch):
    def fail():
        raise OSError(errno.EIO, os.strerror(errno.EIO))

    with pytest.raises(InvalidInput):
        scan_local(local / "top", Excludes(), follow=True)
    after_local_listing(monkeypatch, local, fail)
    with pytest.raises(OSError, match="Input/output"):
        scan_local(local, Excludes(), follow=True)


@pytest.mark.slow
def test_upload_deletes_nothing_after_it_failed_to_create_a_folder(tmp_path, local, monkeypatch):
    async def scenario(_api, client):
        fs = client.files
        mkdir = fs.mkdir

        async def put_then_mkdir(path):
            await fs.put(path, b"of another client")
            await mkdir(path)

        await fs.sync(local, "/d")
        (local / "extra").unlink()
        (local / "empty").mkdir()
        monkeypatch.setattr(fs, "mkdir", put_then_mkdir)
        with pytest.raises(Conflict, match="/d/empty"):
            await fs.sync(local, "/d", delete=True)
        assert await stored(fs) == NAMES

    run(tmp_path, scenario)


@pytest.mark.slow
def test_download_skips_a_name_that_differs_only_in_case(tmp_path, local, monkeypatch):
    monkeypatch.setattr("raftos.client.files.dir_sync.listing.LocalNames", partial(LocalNames, "darwin"))

    async def scenario(_api, client):
        for path in ("/d/TOP", "/d/top"):
            await client.files.put(path, b"stored")
        done = await client.files.sync(local, "/d", down=True, delete=True)
        assert [each.path for each in done.skipped] == ["/d/top"]

    run(tmp_path, scenario)
    assert {each.name: each.read_text() for each in local.iterdir()} == {"TOP": "stored", "top": "top"}


@pytest.mark.slow
def test_excluded_stored_file_and_its_folder_are_kept(tmp_path, local):
    async def scenario(_api, client):
        await client.files.sync(local, "/d")
        shutil.rmtree(local / "sub")
        await client.files.sync(local, "/d", delete=True, exclude=["b"])
        assert await stored(client.files) == NAMES - {"sub/a"}

    run(tmp_path, scenario)


@pytest.mark.parametrize(
    ("patterns", "excluded"),
    [
        (["[b-d]"], {"sub/b"}),
        (["[!b]"], {"sub/a"}),
        (["t[[:lower:]]p", "sub[!x]a"], {"top"}),
        (["sub/***", "top/***"], {"sub/a", "sub/b"}),
        (["+ sub/***", "*"], {"extra", "top"}),
    ],
)
def test_patterns_select_files(local, patterns, excluded):
    listed = scan_local(local, Excludes(patterns), follow=True).files()
    assert {name[1:] for name in listed} == NAMES - excluded


@pytest.mark.parametrize(
    ("patterns", "error"), [("keep", TypeError), (["[z-a]"], InvalidInput), (["[[:word:]]"], InvalidInput)]
)
def test_patterns_that_would_protect_nothing_are_rejected(patterns, error):
    with pytest.raises(error):
        Excludes(patterns)
