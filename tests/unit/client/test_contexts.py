"""The contexts file, and how a client's endpoints and token are resolved."""

from __future__ import annotations

import multiprocessing
import os
import stat
from pathlib import Path

import msgspec
import pytest

from raftos.client import Client, contexts
from raftos.client.contexts import Context, Target
from raftos.errors import InvalidInput

ONE = Context(("http://127.0.0.1:4001",), "aa11", "one")
TWO = Context(("http://127.0.0.1:4002", "http://127.0.0.1:4003"), "bb22", "two")


@pytest.fixture(autouse=True)
def home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setenv("RAFTOS_HOME", str(tmp_path / "home"))
    for variable in ("RAFTOS_ENDPOINTS", "RAFTOS_TOKEN", "RAFTOS_TOKEN_FILE", "RAFTOS_CONTEXT"):
        monkeypatch.delenv(variable, raising=False)
    return tmp_path / "home"


def test_saved_context_becomes_current() -> None:
    contexts.put("one", ONE)
    contexts.put("two", TWO)
    assert contexts.load() == contexts.Contexts("two", {"one": ONE, "two": TWO})
    assert contexts.resolve() == Target(TWO.endpoints, "bb22", "two", context="two")
    assert contexts.resolve(context="one") == Target(ONE.endpoints, "aa11", "one", context="one")


def test_contexts_file_is_private_and_replaced_atomically(home: Path) -> None:
    before = os.umask(0)
    try:
        contexts.put("one", ONE)
        file = home / "contexts.json"
        first = file.stat()
        contexts.put("two", TWO)
    finally:
        os.umask(before)
    assert stat.S_IMODE(file.stat().st_mode) == 0o600
    assert stat.S_IMODE(home.stat().st_mode) == 0o700
    assert file.stat().st_ino != first.st_ino
    assert sorted(path.name for path in home.iterdir()) == ["contexts.json", "contexts.lock"]


def test_without_any_context_the_error_names_the_next_command() -> None:
    with pytest.raises(InvalidInput, match="raftos dev start"):
        contexts.resolve()


def test_unknown_context_error_lists_saved_names() -> None:
    contexts.put("one", ONE)
    with pytest.raises(InvalidInput, match=r"'oen'.*: one"):
        contexts.resolve(context="oen")


@pytest.mark.parametrize(
    ("given", "context", "environment", "expected"),
    [
        (["127.0.0.1:1"], None, "http://e:2", "http://127.0.0.1:1"),
        (["127.0.0.1:1"], "one", "http://e:2", "http://127.0.0.1:1"),
        (None, "one", "http://e:2", "http://127.0.0.1:4001"),
        (None, None, " http://e:2/ , ", "http://e:2"),
        (None, None, "", "http://127.0.0.1:4002"),
        ([], None, "", "http://127.0.0.1:4002"),
    ],
)
def test_endpoints_come_from_the_first_source_that_has_any(
    given: list[str] | None,
    context: str | None,
    environment: str,
    expected: str,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The order is: arguments, a named context, the environment, the current context."""
    contexts.put("one", ONE)
    contexts.put("two", TWO)
    monkeypatch.setenv("RAFTOS_ENDPOINTS", environment)
    target = contexts.resolve(given, context)
    assert target.endpoints[0] == expected
    assert target.token == ("aa11" if context == "one" else "bb22")


@pytest.mark.parametrize(
    ("given", "context", "environment", "expected"),
    [
        ("cc33", "one", {"RAFTOS_TOKEN": "dd44"}, "cc33"),
        (None, "one", {"RAFTOS_TOKEN": "dd44"}, "aa11"),
        (None, None, {"RAFTOS_TOKEN": " dd44\n", "RAFTOS_TOKEN_FILE": "/missing"}, "dd44"),
        (None, None, {"RAFTOS_TOKEN": "", "RAFTOS_TOKEN_FILE": "secret"}, "ee55"),
        (None, None, {"RAFTOS_CONTEXT": "one"}, "aa11"),
        (None, None, {}, "bb22"),
    ],
)
def test_the_token_comes_from_the_first_source_that_has_one(
    given: str | None,
    context: str | None,
    environment: dict[str, str],
    expected: str,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The order is: the argument, a named context, the environment, the current context."""
    contexts.put("one", ONE)
    contexts.put("two", TWO)
    (tmp_path / "secret").write_text("ee55\n")
    monkeypatch.chdir(tmp_path)
    for name, value in environment.items():
        monkeypatch.setenv(name, value)
    assert contexts.resolve(["127.0.0.1:1"], context, given).token == expected


def test_raftos_context_selects_a_context_and_must_exist(monkeypatch: pytest.MonkeyPatch) -> None:
    contexts.put("one", ONE)
    contexts.put("two", TWO, use=False)
    assert contexts.current(contexts.load()) == "one"
    monkeypatch.setenv("RAFTOS_CONTEXT", "two")
    assert contexts.current(contexts.load()) == "two"
    assert contexts.resolve() == Target(TWO.endpoints, "bb22", "two", context="two")
    monkeypatch.setenv("RAFTOS_CONTEXT", "tow")
    with pytest.raises(InvalidInput, match="'tow'"):
        contexts.resolve()


@pytest.mark.parametrize("content", [None, "", "\xff\n"])
def test_missing_or_invalid_token_file_is_rejected(
    content: str | None, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    file = tmp_path / "secret"
    if content is not None:
        file.write_text(content, encoding="latin-1")
    monkeypatch.setenv("RAFTOS_TOKEN_FILE", str(file))
    with pytest.raises(InvalidInput, match="RAFTOS_TOKEN_FILE"):
        contexts.resolve(["127.0.0.1:1"])


def test_endpoints_need_no_context() -> None:
    assert contexts.resolve(["127.0.0.1:1"]) == Target(("http://127.0.0.1:1",), "")


@pytest.mark.parametrize(
    "endpoint",
    [
        "",
        "127.0.0.1",
        "http://127.0.0.1",
        "ftp://a:1",
        "http://a:1/x",
        "http://a:x",
        "a:1\r\nX: y",
        "a b:1",
        "ä:1",
    ],
)
def test_invalid_endpoint_is_rejected(endpoint: str) -> None:
    with pytest.raises(InvalidInput, match="not a member's address"):
        contexts.resolve([endpoint])


def test_token_with_line_break_is_rejected() -> None:
    with pytest.raises(InvalidInput, match="token"):
        contexts.put("one", Context(ONE.endpoints, "aa\r\nX: y", "one"))


@pytest.mark.parametrize("content", [b"{", b"[]", b'{"contexts": {"a": 1}}', b"\xff"])
def test_a_damaged_file_is_reported_and_not_overwritten(content: bytes, home: Path) -> None:
    """The file may hold the user's only copy of a credential."""
    home.mkdir()
    file = home / "contexts.json"
    file.write_bytes(content)
    with pytest.raises(InvalidInput, match=r"contexts\.json.*damaged"):
        contexts.put("one", ONE)
    assert file.read_bytes() == content


def test_removing_the_current_context_leaves_none_current() -> None:
    contexts.put("one", ONE)
    contexts.put("two", TWO)
    contexts.remove("two")
    contexts.remove("two")
    assert contexts.load() == contexts.Contexts(None, {"one": ONE})


def test_client_saves_member_endpoints_in_its_context(cluster: list[str]) -> None:
    """A later client that learns nothing new does not rewrite the file."""
    known = contexts.load().contexts["test"]
    contexts.put("test", msgspec.structs.replace(known, endpoints=(cluster[1],)))
    with Client() as client:
        client.status()
    assert contexts.load().contexts["test"].endpoints == (cluster[1], *sorted({*cluster} - {cluster[1]}))
    written = contexts.contexts_file().stat()
    with Client() as client:
        client.status()
    after = contexts.contexts_file().stat()
    assert after.st_ino == written.st_ino
    assert after.st_ctime_ns == written.st_ctime_ns


def test_context_drops_only_endpoints_of_removed_members() -> None:
    """A tunnel's endpoint is retained, and the member that responded moves to the front."""
    before = Context(
        ("http://tunnel:1", "http://a:1", "http://b:1"), "aa11", "c", members=("http://a:1", "http://b:1")
    )
    after = before.following("http://b:1", ["http://b:1", "http://c:1"])
    assert after.endpoints == ("http://b:1", "http://tunnel:1", "http://c:1")


def _put_many(home: str, name: str) -> None:
    os.environ["RAFTOS_HOME"] = home
    for number in range(20):
        contexts.put(f"{name}{number}", ONE)


@pytest.mark.slow
def test_concurrent_changes_lose_nothing(home: Path) -> None:
    spawning = multiprocessing.get_context("spawn")
    workers = [spawning.Process(target=_put_many, args=(str(home), name)) for name in "ab"]
    for worker in workers:
        worker.start()
    for worker in workers:
        worker.join()
    assert len(contexts.load().contexts) == 40
