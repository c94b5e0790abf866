"""Arguments as people write them, plain results, and clients in other processes."""

import copy
import json
import math
import pickle
from concurrent.futures import ProcessPoolExecutor
from datetime import timedelta
from multiprocessing import get_context
from operator import methodcaller
from pathlib import Path

import pytest
from click.testing import CliRunner

from raftos import Client, to_dict
from raftos.client import AsyncClient, contexts
from raftos.client.arguments import warn_once
from raftos.errors import InvalidInput
from raftos.state.domains import kv
from raftos_cli.main import root


@pytest.fixture
def client(file_cluster):
    warn_once.cache_clear()
    with Client() as found:
        yield found


def items_of(client, items):
    submitted = client.tasks.submit(["echo", "{}"], items=items)
    return [client.tasks.show(f"{submitted.id}.{n + 1}").item for n in range(submitted.count)]


def test_spellings_of_the_cli_are_accepted(client, caplog):
    first = client.tasks.submit(["true"], needs={"cpu": "500m", "memory": "1GiB"}, time_limit_s=timedelta(1))
    second = client.tasks.submit(
        [Path("/bin/sleep"), 1], cpu=2, memory="1G", env={"A": 1}, time_limit_s="1h30m", after=first.id
    )
    shown = client.tasks.show_many([first.id, second.id])
    assert [(each.needs["cpu"], each.needs["memory"]) for each in shown] == [(500, 2**30), (2000, 2**30)]
    assert client.files.set("/", keep_s=timedelta(hours=1)).keep_ms == 3_600_000
    assert shown[1].argv == ("/bin/sleep", "1")
    client.files.mkdir(Path("/data"))
    folder = client.files.set(Path("/data"), keep_s="1d", quota_bytes="1MB")
    assert folder.keep_ms == 86_400_000
    assert folder.quota_bytes == 10**6
    assert items_of(client, range(2)) == ["0", "1"]
    assert items_of(client, (Path("/", each.name) for each in client.files.ls())) == ["/data"]
    assert not caplog.messages


def test_mistakes_that_a_release_accepted_warn(client, caplog):
    assert items_of(client, "ab") == ["a", "b"]
    assert client.tasks.show(client.tasks.submit(["true"], needs={"cpu": 2}).id).needs["cpu"] == 2
    client.kv.put_json("k", [None])
    client.kv.put_json("k", [math.nan])
    with client.files.open("/a", "w") as file:
        file.write(b"1")
    assert client.kv.get_json("k") == [None]
    assert client.files.cat("/a") == b"1"
    for word, message in zip(("`items`", "cpu=2", "NaN", "`mode`"), caplog.messages, strict=True):
        assert word in message


def test_cli_converts_cores_once_and_does_not_warn(client, caplog):
    for command in ("service run web", "trigger add daily --cron @daily"):
        done = CliRunner().invoke(root, [*command.split(), "--cpu", "2m", "--", "true"])
        assert done.exit_code == 0, done.output
    for shown in (client.services.show("web"), client.triggers.show("daily")):
        assert "'cpu': 2}" in str(to_dict(shown))
    assert not caplog.messages


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("items", [None]), ("items", 5), ("items", b"ab"), ("env", {"A": None}), ("needs", {"cpu": 0.5}),
        ("needs", {"memory": "much"}), ("cpu", -1), ("memory", 512), ("time_limit_s", "soon"),
        ("time_limit_s", math.nan), ("time_limit_s", []), ("retries", "3"), ("count", "3"), ("name", 5),
    ],
)  # fmt: skip
def test_wrong_argument_is_named_before_anything_is_sent(name, value):
    with (
        Client("127.0.0.1:1", token="x", timeout_s="100ms") as client,
        pytest.raises(InvalidInput, match=f"`{name}"),
    ):
        client.tasks.submit(["echo", "{}"], **{name: value})


def test_wait_times_out_and_the_result_converts(client):
    task = client.tasks.submit(["true"], gpu=9).id
    with pytest.raises(TimeoutError, match=task):
        client.tasks.wait(task, timeout_s="50ms")
    client.tasks.cancel(task)
    plain = to_dict({"one": client.tasks.wait(task, timeout_s=60), "all": client.tasks.list()})
    assert json.loads(json.dumps(plain)) == plain
    assert plain["one"]["state"] == plain["all"][0]["state"] == "cancelled"


def test_client_works_in_a_process_pool(client):
    with ProcessPoolExecutor(1, get_context("spawn")) as pool:
        assert pool.submit(methodcaller("batch", [kv.Increment("n")]), client).result()[0].value == 1
    with pytest.raises(TypeError, match="Client itself"):
        pickle.dumps(client.kv.get)


def test_copy_keeps_attributes(client):
    client.colour = "red"
    assert copy.copy(client).colour == "red"
    assert copy.copy(client).kv.increment("n") == 1
    assert client.kv.increment("n") == 2


def test_token_is_in_no_repr_or_error(client):
    target, new = contexts.resolve(), client.access.create_token("viewer", policies=["unrestricted"])
    shown = [client, target, contexts.load(), new, Client(f"http://a:{new.token}@127.0.0.1:1")]
    for arguments in ((target.endpoints, new.token), (new.token,), (f"http://a:1/{new.token}",)):
        with pytest.raises(InvalidInput) as raised:
            Client(*arguments)
        shown.append(raised.value)
    assert not [each for each in (target.token, new.token) if each[-32:] in repr(shown)]


async def test_copy_of_an_async_client_shares_its_namespaces(cluster):
    async with AsyncClient(cluster) as client:
        assert await client.kv.increment("n") == 1
        other = copy.copy(client)
        assert other is not client
        assert other.kv is client.kv
        assert await other.kv.increment("n") == 2
