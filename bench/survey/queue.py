"""The work queue, against puts of keys. The part `consumers` compares it with NATS."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from typing import Any

import raftos
from bench.harness.figures import Row
from bench.survey.lab import Lab
from bench.survey.timing import Stopwatch, expect


def fill_and_drain(lab: Lab, count: int) -> Iterator[Row]:
    filled = []

    def produce(watch: Stopwatch) -> None:
        queue = lab.client.replicated.open(lab.name(), raftos.WorkQueueV2)
        with watch:
            for number in range(count):
                queue.put(number)
        expect(queue.counts().ready, count)
        filled.append(queue)

    def consume(watch: Stopwatch) -> None:
        if not filled:
            produce(Stopwatch([]))
        items = []
        stop = threading.Event()

        def handle(lease: Any) -> None:
            items.append(lease.item)
            if len(items) == count:
                stop.set()

        with watch:
            lab.client.replicated.consume(filled.pop(), handle, stop=stop)
        expect(items, list(range(count)))

    yield lab.row(f"adding {count:,} items, against puts", produce, lab.puts(count))
    yield lab.row(f"consuming {count:,} items, against puts", consume, lab.puts(count))


def rows(lab: Lab) -> Iterator[Row]:
    for count in lab.sizes(30, 300):
        yield from fill_and_drain(lab, count)
