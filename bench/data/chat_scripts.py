"""Posting and searching half-Chinese chat, against a released commit: `python -m bench.data.chat_scripts`.

Both clusters get the same messages, in alternating rounds. A round ends when its messages are indexed.
"""

from __future__ import annotations

import argparse
import asyncio
import random
import tempfile
import time
from collections.abc import Iterator
from contextlib import closing
from functools import partial
from itertools import accumulate, islice
from pathlib import Path

import uvloop

from bench.data.chat import IN_FLIGHT, VOCABULARY, WORDS_EACH, measure, texts
from bench.harness.figures import median, parse_when_idle
from bench.harness.raftos_cluster import Raftos
from raftos import AsyncClient
from tests.compat.releases import build

RELEASE = "69f7414"
ROUNDS = 10
CHARACTERS = 3_000
QUIET_S = 0.7
RANKS = (0, 10, 100, 1_000, 10_000)


def zipf(count: int) -> list[float]:
    return list(accumulate(1 / rank for rank in range(1, count + 1)))


def chinese_words() -> list[str]:
    """Two-character words, most frequent first."""
    source, characters = random.Random(3), [chr(0x4E00 + number) for number in range(CHARACTERS)]
    weights = zipf(CHARACTERS)
    return ["".join(source.choices(characters, cum_weights=weights, k=2)) for _ in range(VOCABULARY)]


def mixed_texts(words: list[str]) -> Iterator[str]:
    source, weights = random.Random(1), zipf(VOCABULARY)
    for english in texts(source):
        yield english
        yield "".join(source.choices(words, cum_weights=weights, k=WORDS_EACH))


async def post(client: AsyncClient, messages: list[str]) -> tuple[float, float]:
    """Return the seconds until all messages are posted, and until they are also indexed."""
    began_s, stream = time.perf_counter(), iter(messages)

    async def worker() -> None:
        for text in stream:
            await client.chat.send("room", text, sender="bench")

    await asyncio.gather(*(worker() for _ in range(IN_FLIGHT)))
    posted_s = indexed_s = time.perf_counter()
    index = 0
    while time.perf_counter() - indexed_s < QUIET_S:
        if index != (index := (await client.status()).commit_index):
            indexed_s = time.perf_counter()
        await asyncio.sleep(0.1)
    return posted_s - began_s, indexed_s - began_s


async def compare(old: AsyncClient, new: AsyncClient, count: int) -> None:
    words, source = chinese_words(), random.Random(2)
    stream, posting, indexing = mixed_texts(words), [], []
    for client in (old, new):
        await client.chat.create("room")
    for number in range(ROUNDS):
        messages = list(islice(stream, count // ROUNDS))
        took = {each: await post(each, messages) for each in ((old, new) if number % 2 else (new, old))}
        posting.append(took[old][0] / took[new][0])
        indexing.append(took[old][1] / took[new][1])
    print(f"posts per second: {median(posting):.2f} x {RELEASE}; with indexing {median(indexing):.2f} x")

    async def search(client: AsyncClient, choices: list[str], terms: int) -> object:
        return await client.chat.search(" ".join(source.choices(choices, k=terms)))

    english, chinese = [f"word{rank}" for rank in RANKS], [words[rank] for rank in RANKS]
    base = await measure(partial(search, old, english, 2), 500)
    print(f"search for two English words in {RELEASE}: p50 {base.p50_ms:.1f} ms, p99 {base.p99_ms:.1f} ms")
    for name, choices, terms in (
        ("two English words", english, 2),
        ("two Chinese words", chinese, 2),
        ("one Chinese character", [chr(0x4E00 + rank) for rank in RANKS[:4]], 1),
    ):
        load = await measure(partial(search, new, choices, terms), 500)
        print(
            f"search for {name}: p50 {load.p50_ms / base.p50_ms:.2f} x, p99 {load.p99_ms / base.p99_ms:.2f} x"
        )


async def run(clusters: list[Raftos], count: int) -> None:
    old, new = (
        AsyncClient([each.nodes()[0].endpoint], token=each.cli("token", "show").strip(), timeout_s=60)
        for each in clusters
    )
    async with old, new:
        await compare(old, new, count)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--messages", type=int, default=1_000_000)
    arguments = parse_when_idle(parser)
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        release = build(RELEASE, folder / "release")
        with closing(Raftos(folder / "old")) as old, closing(Raftos(folder / "new")) as new:
            release.cli("dev", "start", "--detach", home=folder / "old")
            new.start()
            uvloop.run(run([old, new], arguments.messages))


if __name__ == "__main__":
    main()
