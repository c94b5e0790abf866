"""Watches that follow writes or catch up with past ones, against etcd's."""

from __future__ import annotations

import subprocess
from collections.abc import Iterator
from contextlib import closing
from itertools import islice

from bench.harness.figures import Row
from bench.survey.etcd_peer import Batch, EtcdPeer, etcd_peer
from bench.survey.lab import VALUE, WARM, Lab, returns
from bench.survey.timing import Stopwatch, deadline, expect


def live(lab: Lab, peer: EtcdPeer) -> Iterator[Row]:
    count = lab.size(200)

    def follow(watch: Stopwatch) -> None:
        key = lab.name()
        since = lab.client.kv.put(key, VALUE).revision
        with closing(lab.client.kv.watch(key, since=since, values=True)) as changes, watch:
            for _ in range(count):
                written = lab.client.kv.put(key, VALUE)
                expect(next(changes).revision, written.revision)

    what = f"{count} puts, each awaited by a watch"
    batch = Batch("fanout", count, keys=1)
    yield lab.row(f"{what}, SDK, against etcd", follow, peer.trial(batch))
    yield peer.grpc_row(what, batch)
    watches = lab.size(1_000)
    yield peer.grpc_row(f"50 puts, each awaited by {watches:,} watches", Batch("fanout", 50, keys=watches))


def catch_up(lab: Lab, peer: EtcdPeer, count: int) -> Iterator[Row]:
    since = lab.client.kv.put(WARM, "").revision
    prefix = lab.store_keys(count)

    def through_sdk() -> int:
        with closing(lab.client.kv.watch(prefix, prefix=True, since=since, values=True)) as changes:
            return sum(change.value == VALUE for change in islice(changes, count))

    def through_command() -> int:
        command = ["raftos", "kv", "watch", prefix, "--prefix", f"--since={since}", "-o", "json"]
        with subprocess.Popen(command, stdout=subprocess.PIPE) as process, deadline(process):
            assert process.stdout is not None
            received = sum(VALUE in line for line in islice(process.stdout, count))
            process.kill()
        return received

    what = f"catching up on {count:,} changes"
    batch = Batch("catchup", 1, keys=count)
    yield lab.row(f"{what}, SDK, against etcd", returns(through_sdk, count), peer.trial(batch))
    yield lab.row(
        f"{what}, `kv watch`, against etcd's Go client", returns(through_command, count), peer.trial(batch)
    )
    yield peer.grpc_row(what, batch)


def rows(lab: Lab) -> Iterator[Row]:
    with etcd_peer(lab) as peer:
        yield from live(lab, peer)
        for count in lab.sizes(200, 20_000):
            yield from catch_up(lab, peer, count)
