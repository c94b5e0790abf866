"""Input that deserves a question on a terminal is an error in a script, and changes nothing."""

import pytest

from raftos import AsyncClient, Client
from raftos.errors import InvalidInput
from tests.trees import write


@pytest.fixture
def client(cluster, tmp_path, monkeypatch):
    write({str(tmp_path / name): "x" for name in ("repo/app", "repo/sub/.git/HEAD", "plain/app")})
    monkeypatch.chdir(tmp_path)
    with Client() as connected:
        connected.kv.put("a", "1")
        connected.lock.acquire("job")
        yield connected


def stored(client):
    keys = [each.key for prefix in ("", "lock/") for each in client.kv.list(prefix)]
    return keys + [each.name for each in client.triggers.list()]


@pytest.mark.parametrize(
    ("line", "remedy"),
    [
        ("kv|del|--prefix|", "unset variable"),
        ("kv|del|--prefix||--yes", "unset variable"),
        ("kv|del|lock/job", "raftos lock release"),
        ("kv|del|--prefix|lock/", "raftos lock release"),
        ("kv|txn|--put|b=1|--del|lock/job", "raftos lock release"),
        ("kv|import|repo", "--exclude .git"),
        ("kv|import|plain|--prefix|config", "--prefix config/"),
        ("kv|export|keys.jsonl", "--format jsonl"),
        ("trigger|add|t|--cron|*/90 * * * *|--|true", "at most 60"),
        ("trigger|preview|0 */36 * * *", "at most 24"),
        ("trigger|add|t|--event|kv,files|--prefix|inbox/|--|true", "their own trigger"),
        ("audit|--since|2026", "2026-01-01"),
    ],
)
def test_script_gets_an_error(raftos, client, line, remedy):
    ran = raftos(*line.split("|"), stdin=b"y\n")
    assert ran.exit_code == 2
    assert remedy in ran.stderr
    assert stored(client) == ["a", "lock/job"]


@pytest.mark.parametrize(
    ("line", "keys"),
    [
        ("kv del --all", ["lock/job"]),
        ("kv del lock/job --yes", ["a"]),
        ("kv import repo --exclude .git", ["a", "app", "lock/job"]),
        ("kv import repo --yes", ["a", "app", "sub/.git/HEAD", "lock/job"]),
    ],
)
def test_declared_intent_is_followed(raftos, client, line, keys):
    ran = raftos(*line.split())
    assert ran.exit_code == 0
    assert "Warning" not in ran.stderr
    assert stored(client) == keys


def test_apply_rejects_a_step_beyond_its_field(raftos, client):
    document = b'[trigger.t]\ncron = "*/90 * * * *"\ncommand = ["true"]'
    assert raftos("apply", "-f", "-", stdin=document).exit_code == 2
    assert stored(client) == ["a", "lock/job"]


def test_sdk_rejects_an_empty_prefix(client):
    with pytest.raises(InvalidInput, match="delete_all"):
        client.kv.delete_prefix("")
    assert client.kv.delete_all() == 1


async def test_async_sdk_rejects_an_empty_prefix(cluster):
    async with AsyncClient() as client:
        await client.kv.put("a", "1")
        with pytest.raises(InvalidInput):
            await client.kv.delete_prefix("")
        assert await client.kv.delete_all() == 1


@pytest.mark.parametrize("line", ['cron =\u00a0"@daily"', 'cron\u00a0= "@daily"'])
def test_invisible_character_in_toml_is_named(raftos, line):
    ran = raftos("apply", "-f", "-", stdin=f"[trigger.t]\n{line}".encode())
    assert ran.exit_code == 2
    assert "no-break space (U+00A0)" in ran.stderr
