"""Keys through the SDK, HTTP, gRPC and the command line, against etcd."""

from __future__ import annotations

import json
from collections.abc import Iterator
from contextlib import closing
from http.client import HTTPSConnection
from urllib.parse import urlsplit

from bench.harness.figures import Row
from bench.harness.team import UNVERIFIED
from bench.survey.etcd_peer import Batch, EtcdPeer, etcd_peer
from bench.survey.lab import IN_FLIGHT, ONE, TIMEOUT_S, VALUE, Lab, concurrently, returns
from bench.survey.timing import Stopwatch, expect
from raftos.client import AsyncClient, Compare, TxnPut


def sdk(lab: Lab, peer: EtcdPeer) -> Iterator[Row]:
    few = lab.size(200)
    many = lab.size(5_000)

    async def get(client: AsyncClient, _: int) -> None:
        expect((await client.kv.get(ONE)).value, VALUE)

    def transact(watch: Stopwatch) -> None:
        prefix = lab.name()
        with watch:
            for number in range(few):
                key = f"{prefix}/{number}"
                lab.client.kv.txn(compare=[Compare(key, version=0)], writes=[TxnPut(key, VALUE)])
        expect(lab.count_keys(prefix), few)

    for what, ours, batch in (
        (f"{few} puts", lab.puts(few), Batch("put", few)),
        (f"{few} gets", lab.gets(few), Batch("get", few)),
        (f"{few} transactions", transact, Batch("txn", few)),
        (f"{many:,} puts, {IN_FLIGHT} in flight", lab.concurrent_puts(many), Batch("put", many, IN_FLIGHT)),
        (
            f"{many:,} gets, {IN_FLIGHT} in flight",
            lambda watch: concurrently(watch, many, get),
            Batch("get", many, IN_FLIGHT),
        ),
    ):
        yield lab.row(f"{what}, SDK, against etcd", ours, peer.trial(batch))


def http(lab: Lab, peer: EtcdPeer) -> Iterator[Row]:
    count = lab.size(200)
    token = lab.cluster.cli("token", "show").strip()
    headers = {"Authorization": f"Bearer {token}", "Content-Type": "application/json"}
    address = urlsplit(lab.cluster.nodes()[0].endpoint).netloc
    with closing(HTTPSConnection(address, timeout=TIMEOUT_S, context=UNVERIFIED)) as connection:

        def call(method: str, path: str, body: bytes | None, field: str) -> object:
            connection.request(method, path, body, headers)
            return json.load(connection.getresponse())[field]

        def put() -> list[object]:
            body = json.dumps({"key": lab.name(), "value": VALUE.decode()}).encode()
            return [call("POST", "/v1/kv/put", body, "version") for _ in range(count)]

        def get() -> list[object]:
            return [call("GET", f"/v1/kv/get?key={ONE}", None, "value") for _ in range(count)]

        for op, ours in (
            ("put", returns(put, list(range(1, count + 1)))),
            ("get", returns(get, [VALUE.decode()] * count)),
        ):
            yield lab.row(f"{count} {op}s, HTTP, against etcd's gRPC", ours, peer.trial(Batch(op, count)))


def grpc(lab: Lab, peer: EtcdPeer) -> Iterator[Row]:
    few = lab.size(200)
    many = lab.size(3_000)
    for op, what in {"put": "puts", "get": "gets", "txn": "transactions"}.items():
        yield peer.grpc_row(f"{few} {what}", Batch(op, few))
        yield peer.grpc_row(f"{many:,} {what}, {IN_FLIGHT} in flight", Batch(op, many, IN_FLIGHT))
    yield peer.grpc_row(f"{few} leases with a key, 16 in flight", Batch("lease", few, 16))
    yield peer.grpc_row(f"{few} ranges of 100 keys", Batch("range", few, keys=100))
    keys = lab.size(10_000)
    yield peer.grpc_row(f"5 ranges of {keys:,} keys", Batch("range", 5, keys=keys))


def bulk(lab: Lab, peer: EtcdPeer, count: int) -> Iterator[Row]:
    lines = (json.dumps({"key": f"key-{number:012}", "value": VALUE.decode()}) for number in range(count))
    (lab.folder / "keys.jsonl").write_text("\n".join(lines))
    prefixes = []
    peer_prefixes = []

    def load(watch: Stopwatch) -> None:
        prefixes.append(f"{lab.name()}/")
        lab.run(f"raftos kv import keys.jsonl --format jsonl --prefix {prefixes[-1]}", watch=watch)
        expect(lab.count_keys(prefixes[-1]), count)

    def read_mirror() -> int:
        with closing(lab.client.kv.mirror(prefix)) as mirror:
            return len(mirror)

    yield lab.row(
        f"`kv import` of {count:,} keys, against etcd's transactions of 100",
        load,
        lambda watch: peer_prefixes.append(peer.store_keys(count, watch)),
    )
    prefix = prefixes[0]
    listing = f"{peer.etcdctl} get --prefix {peer_prefixes[0]}"
    as_text = lab.prints(listing, "key-", count)
    as_json = lab.prints(f"{listing} -w json", '"value"', count)
    only_keys = lab.prints(f"{listing} --keys-only", "key-", count)
    for what, ours, theirs in (
        ("`kv ls`", lab.prints(f"raftos kv ls {prefix}", "key-", count), as_text),
        ("`kv ls -o json`", lab.prints(f"raftos kv ls {prefix} -o json", VALUE, count), as_json),
        ("`kv ls --keys-only`", lab.prints(f"raftos kv ls {prefix} --keys-only", "key-", count), only_keys),
        (
            "`kv export`",
            lab.prints(f"raftos kv export - --format jsonl --prefix {prefix}", VALUE, count),
            as_json,
        ),
        ("the SDK's listing", returns(lambda: sum(1 for _ in lab.client.kv.list(prefix)), count), as_text),
        ("the SDK's mirror", returns(read_mirror, count), as_text),
    ):
        yield lab.row(f"{what} of {count:,} keys, against etcdctl", ours, theirs)


def rows(lab: Lab) -> Iterator[Row]:
    with etcd_peer(lab) as peer:
        yield from sdk(lab, peer)
        yield from http(lab, peer)
        yield from grpc(lab, peer)
        for count in lab.sizes(1_000, 100_000):
            yield from bulk(lab, peer, count)
