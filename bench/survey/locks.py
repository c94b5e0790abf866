"""Locks, alone and contended, against etcd's mutex."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator

from bench.harness.figures import Row
from bench.survey.etcd_peer import Batch, etcd_peer
from bench.survey.lab import Lab, concurrently
from bench.survey.timing import Stopwatch, Trial, expect
from raftos.client import AsyncClient


def takes_turns(lab: Lab, count: int, contenders: int) -> Trial:
    def trial(watch: Stopwatch) -> None:
        name = lab.name()
        increments = 0

        async def increment(client: AsyncClient, _: int) -> None:
            nonlocal increments
            async with client.lock(name):
                before = increments
                await asyncio.sleep(0)  # A second holder would lose an increment here.
                increments = before + 1

        concurrently(watch, count, increment, contenders)
        expect(increments, count)

    return trial


def rows(lab: Lab) -> Iterator[Row]:
    count = lab.size(100)
    with etcd_peer(lab) as peer:
        for contenders, how in {1: "alone", 8: "among 8 contenders"}.items():
            what = f"{count} turns {how}"
            batch = Batch("lock", count, contenders)
            yield lab.row(
                f"{what}, SDK, against etcd", takes_turns(lab, count, contenders), peer.trial(batch)
            )
            yield peer.grpc_row(what, batch)
        yield lab.row(
            "`lock acquire -- CMD`, against etcdctl",
            lab.prints("raftos lock acquire lab/name -- echo inside", "inside"),
            lab.prints(f"{peer.etcdctl} lock /lab/name echo inside", "inside"),
        )
