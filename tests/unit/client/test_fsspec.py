"""What fsspec's own tests, in `tests/libraries`, do not cover."""

import pickle
import random

import fsspec
import pytest
from fsspec.callbacks import Callback

from raftos.client.files import bulk_copy
from raftos.errors import InvalidInput, LimitReached, Unavailable
from raftos.fsspec import RaftosFileSystem
from raftos.rpc.chunks import MAX_READ_FILES
from raftos.state.domains.files import CHUNK_BYTES


@pytest.fixture
def fs(file_cluster):
    found = fsspec.filesystem("raftos", skip_instance_cache=True)
    found.pipe({"/d/a": b"one\ntwo\n", "/d/e/a": b"2"})
    yield found
    for each in (found, *found._cache.values()):
        each.files._background.stop()
    found.clear_instance_cache()


def test_open_file_reads_ranges_of_one_version(fs):
    with fs.open("raftos:///d/a") as file:
        assert pickle.loads(pickle.dumps(file)).read(2) == b"on"  # noqa: S301
        with fs.open("raftos://d/a", "a") as appended:
            appended.write("three")
        assert file.read(1) == b"o"
        assert list(file) == [b"ne\n", b"two\n"]
    assert fs.cat_file("/d/a", 4, -2) == b"two\nthr"


def test_failed_block_or_transaction_writes_nothing(fs):
    with pytest.raises(TypeError), fs.open("/d/a", "wb") as file:
        file.writelines([b"half", None])
    with pytest.raises(TypeError), fs.transaction:
        fs.pipe({"/d/a": b"new", "/d/b": None})
    with fs.transaction:
        fs.pipe("/d/a", b"last")
        assert fs.info("/d/a")["version"] == 1
    assert fs.cat("/d/a") == b"last"


def test_errors_under_text_and_compression_are_raised_and_change_nothing(fs):
    for options in ({}, {"compression": "gzip"}, {"encoding": "wrong"}, {"compression": "wrong"}):
        with pytest.raises((TypeError, LookupError, ValueError)), fs.open("/d/a", "w", **options) as file:
            file.writelines(["half", None])
    with pytest.raises(InvalidInput), fs.transaction:
        file = fs.open("/d/a", "w")
    fs.files.set("/d", quota_bytes=10)
    with pytest.raises(LimitReached), fs.open("/d/a", "wb", compression="gzip") as file:
        file.write(b"new")
    assert fs.info("/d/a")["version"] == 1


def test_appended_text_has_one_byte_order_mark(fs):
    for mode in "wa":
        with fs.open("/a", mode, encoding="utf-16") as file:
            file.write(mode)
    assert fs.cat("/a") == "wa".encode("utf-16")


def test_links_to_files_are_followed(fs, tmp_path):
    (tree := tmp_path / "tree").mkdir()
    for name, target in {"one": "../d/a", "two": "one", "loop": "loop", "local": "/d/a", "none": "x"}.items():
        (tree / name).symlink_to(target)
    fs.files.sync(tree, "/links", links=True)
    with fs.open("/links/two", "a") as file:
        file.write("3")
    assert fs.cat("/links/two") == b"one\ntwo\n3"
    assert fs.size("/links/two") == 9
    assert fs.size("/d/a") == 9
    for name in ("loop", "local", "none"):
        with pytest.raises(OSError, match=name):
            fs.cat(f"/links/{name}")
    fs.rm("/links/*")
    assert fs.find("/") == ["/d/a", "/d/e/a"]


@pytest.mark.parametrize("target", ["/d/a", "missing", "../d", "link", "file/below", "a\tb"])
def test_tree_with_a_link_to_no_file_is_copied_and_downloaded(fs, tmp_path, caplog, target):
    (tree := tmp_path / "tree").mkdir()
    (tree / "file").write_text("data")
    (tree / "good").symlink_to("file")
    (tree / "link").symlink_to(target)
    fs.files.sync(tree, "/tree", links=True)
    fs.copy("/tree", "/copy", recursive=True)
    fs.get("/copy", str(out := tmp_path / "out"), recursive=True)
    assert [each.read_text() for each in sorted(out.iterdir())] == ["data", "data", target]
    assert "/copy/link" in caplog.text
    with pytest.raises(FileNotFoundError):
        fs.get_file("/copy/missing", str(out / "missing"))


TREE = {"a": b"a", "empty": b"", "sub/b": b"bb", "sub/medium": bytes(100_000), "z": b"zzz"}


@pytest.fixture
def tree(tmp_path):
    for folder in ("sub", "void"):
        (tmp_path / "tree" / folder).mkdir(parents=True)
    for name, content in TREE.items():
        (tmp_path / "tree" / name).write_bytes(content)
    return tmp_path / "tree"


class Recorder(Callback):
    """Keeps the callback of each copied path."""

    def __init__(self):
        super().__init__()
        self.children = {}

    def branched(self, source, target):
        return self.children.setdefault((source, target), Callback())

    def summary(self):
        return self.size, self.value, [(key, each.size, each.value) for key, each in self.children.items()]


@pytest.mark.slow
@pytest.mark.parametrize("batch", [{}, {"BATCH_FILES": 3}, {"BATCH_BYTES": 2}], ids=str)
def test_folder_is_copied_in_bulk_with_the_same_progress(fs, tree, tmp_path, monkeypatch, batch):
    def copy(**options):
        sent, received = Recorder(), Recorder()
        fs.put(f"{tree}/", "/up", recursive=True, callback=sent, **options)
        fs.get("/up/", str(tmp_path / "down"), recursive=True, callback=received, **options)
        return sent.summary(), received.summary()

    with monkeypatch.context() as patch:
        for name, value in batch.items():
            patch.setattr(bulk_copy, name, value)
        patch.setattr(RaftosFileSystem, "_open", None)
        progress = copy()
    assert {name: (tmp_path / "down" / name).read_bytes() for name in TREE} == TREE
    assert (tmp_path / "down/void").is_dir()
    fs.rm(["/up/sub/b", "/up/sub/medium"])
    assert fs.isdir("/up/sub")
    assert copy(block_size=1 << 20) == progress


def test_small_files_are_read_in_batches(fs, monkeypatch):
    contents = {f"/many/{number:02}": bytes(number) for number in range(MAX_READ_FILES + 2)}
    fs.files.put_many(list(contents.items()))
    monkeypatch.setattr(RaftosFileSystem, "_open", None)
    assert list(fs.cat("/many/*").items()) == list(contents.items())


def test_reading_several_files_has_the_results_of_reading_each(fs, tmp_path):
    (tree := tmp_path / "tree").mkdir()
    (tree / "link").symlink_to("../d/a")
    (tree / "large").write_bytes(bytes(CHUNK_BYTES))
    fs.files.sync(tree, "/t", links=True)
    paths = ["/d/a", "/d/e", "/missing", "/t/large", "/t/link"]
    readable = {"/d/a": b"one\ntwo\n", "/t/large": bytes(CHUNK_BYTES), "/t/link": b"one\ntwo\n"}
    assert fs.cat(paths, on_error="omit") == readable
    returned = fs.cat(paths, on_error="return")
    assert isinstance(returned["/d/e"], IsADirectoryError)
    assert isinstance(returned["/missing"], FileNotFoundError)
    with pytest.raises(IsADirectoryError):
        fs.cat(paths)
    assert fs.cat(["/d/a"]) == {"/d/a": b"one\ntwo\n"}
    assert fs.cat(["/d/a", "/t/link"], start=4) == {"/d/a": b"two\n", "/t/link": b"two\n"}


def test_bulk_copy_raises_the_errors_of_a_serial_one(fs, tree, tmp_path):
    fs.makedirs("/up/z")
    with pytest.raises(OSError, match="/up/z") as serial:
        fs.put_file(str(tree / "z"), "/up/z")
    with pytest.raises(OSError, match="/up/z") as bulk:
        fs.put(f"{tree}/", "/up", recursive=True)
    assert bulk.value.errno == serial.value.errno
    with pytest.raises(FileNotFoundError):
        fs.put([str(tree / "a"), str(tree / "typo")], ["/x/a", "/x/b"])
    with pytest.raises(FileNotFoundError):
        fs.get(["/x/a", "/x/b"], [str(tmp_path / "a"), str(tmp_path / "b")])
    assert (tmp_path / "a").read_bytes() == b"a"
    (tmp_path / "down/a").mkdir(parents=True)
    with pytest.raises(IsADirectoryError):
        fs.get("/d/", str(tmp_path / "down"), recursive=True)


def test_outage_ends_a_bulk_copy_without_another_attempt(fs, tree, monkeypatch):
    attempts = []

    async def fail(_files, path, _content):
        attempts.append(path)
        raise Unavailable("no quorum")

    monkeypatch.setattr(bulk_copy.AsyncFiles, "put", fail)
    with pytest.raises(Unavailable):
        fs.put(f"{tree}/", "/up", recursive=True)
    assert attempts.count("/up/a") == 1
    assert not fs.find("/up")


def test_order_transactions_and_hard_links_are_respected(fs, tree, tmp_path):
    fs.put([str(tree / "sub/medium"), str(tree / "a")], ["/same", "/same"])
    assert fs.cat("/same") == b"a"
    with fs.transaction:
        fs.put(f"{tree}/", "/up", recursive=True)
        assert not fs.find("/up")
    (tmp_path / "alias").hardlink_to(tree / "a")
    fs.get("/d/", str(tree), recursive=True)
    assert (tmp_path / "alias").read_bytes() == b"one\ntwo\n"


@pytest.mark.parametrize(("points_to", "alias"), [("x", "y/f"), ("x/f", "y")])
def test_last_download_to_a_linked_path_wins(fs, tmp_path, points_to, alias):
    fs.pipe({"/large": bytes(CHUNK_BYTES + 1), "/last": b"last"})
    (tmp_path / "x").mkdir()
    (tmp_path / "y").symlink_to(points_to)
    fs.get(["/d/a", "/large", "/last"], [str(tmp_path / name) for name in ("a", alias, "x/f")])
    assert (tmp_path / "x/f").stat().st_size == len(b"last")


@pytest.mark.parametrize(("inner", "error"), [("f/a", FileExistsError), ("f/a/b", NotADirectoryError)])
def test_target_inside_an_earlier_file_fails_after_that_file_is_copied(fs, tree, tmp_path, inner, error):
    with pytest.raises(FileExistsError):
        fs.put([str(tree / "a"), str(tree / "sub/medium")], ["/f", f"/{inner}"])
    assert fs.cat("/f") == b"a"
    with pytest.raises(error):
        fs.get(["/d/a", "/d/e/a"], [str(tmp_path / "f"), str(tmp_path / inner)])
    assert (tmp_path / "f").read_bytes() == b"one\ntwo\n"


def test_download_to_a_directory_name_creates_no_file(fs, tmp_path):
    with pytest.raises(IsADirectoryError):
        fs.get(["/d/a", "/d/e/a"], [f"{tmp_path}/one/", f"{tmp_path}/two/"])
    assert not (tmp_path / "one").is_file()


def test_download_writes_into_an_existing_file(fs, tree):
    # The owner, mode, ACL, locks and bind mounts all belong to the inode.
    before = (tree / "a").stat()
    with (tree / "a").open("ab") as log:
        fs.get("/d/", str(tree), recursive=True)
        log.write(b"three\n")
    assert (tree / "a").read_bytes() == b"one\ntwo\nthree\n"
    assert (tree / "a").stat().st_ino == before.st_ino


@pytest.mark.parametrize("folder", ["~", "file://{}"])
def test_listed_target_that_fsspec_rewrites_is_not_taken_literally(fs, tmp_path, monkeypatch, folder):
    (work := tmp_path / "work").mkdir()
    monkeypatch.chdir(work)
    monkeypatch.setenv("HOME", str(tmp_path))
    with pytest.raises(FileNotFoundError):
        fs.get(["/d/a", "/d/e/a"], [f"{folder.format(tmp_path)}/{name}" for name in "xy"])
    assert not list(work.iterdir())


def test_reader_continues_after_its_file_was_moved_or_replaced(fs):
    fs.pipe("/f", content := random.Random(1).randbytes(900_000))
    with fs.files.open("/f") as file:
        for at, move in ((600_000, ("/f", "/g")), (10, ("/d/a", "/f"))):
            fs.mv(*move)
            file.seek(at)
            assert file.read(9) == content[at : at + 9]


def test_move_and_delete(fs):
    fs.pipe("/d/[a]", b"")
    fs.rm("/d/[a]")
    with pytest.raises(FileExistsError):
        fs.mv("/d/**/a", "/flat/")
    fs.mv("/d/a", "raftos:///d/a")
    fs.mv("/d", "/moved", recursive=True)
    assert fs.find("/") == ["/moved/a", "/moved/e/a"]
    with pytest.raises(OSError, match="not empty"):
        fs.rm("/moved")
    fs.rm("/moved/**", recursive=True)
    with pytest.raises(FileNotFoundError):
        fs.rm("/moved")


def test_outage_is_not_taken_for_a_missing_file():
    fs = fsspec.filesystem(
        "raftos", endpoints="127.0.0.1:1", token="x", timeout_s=0.1, skip_instance_cache=True
    )
    for method in (fs.exists, fs.isfile, fs.isdir, fs.find, fs.glob):
        with pytest.raises(Unavailable):
            method("/a")
    fs.files._background.stop()


def test_credentials_in_a_url_and_unknown_options_are_rejected():
    with pytest.raises(InvalidInput) as raised:
        fsspec.open("raftos://hunter2@db1/a")
    assert "hunter2" not in str(raised.value)
    with pytest.raises(InvalidInput, match="`endpoint`"):
        fsspec.filesystem("raftos", endpoint="127.0.0.1:1")
