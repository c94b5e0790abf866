"""Posts COUNT messages of prose to 100 rooms, and prints the posts per second.

    python chat_posts.py ENDPOINT COUNT [--mention-every N] [--in-flight N]

It imports only the SDK, so that a released version can run it.
"""

from __future__ import annotations

import argparse
import asyncio
import random
import time
from collections.abc import Iterator
from itertools import accumulate, islice
from string import ascii_lowercase

import uvloop

from raftos import AsyncClient

ROOMS = 100
TEXT_BYTES = 256
VOCABULARY = 20_000
DRAWN_WORDS = TEXT_BYTES // 3 + 1
"""Enough to fill a text even with the shortest words."""


def vocabulary() -> list[str]:
    """Return distinct made-up words, the most frequent first. As in English, frequent words are short."""
    source = random.Random(0)
    words: dict[str, None] = {}
    while len(words) < VOCABULARY:
        length = 2 + len(words).bit_length() * 2 // 5
        words["".join(source.choices(ascii_lowercase, k=length))] = None
    return list(words)


def prose(seed: int = 1) -> Iterator[str]:
    """Yield texts of up to 256 bytes and about 50 words, whose frequencies follow Zipf's law."""
    source = random.Random(seed)
    words = vocabulary()
    weights = list(accumulate(1 / rank for rank in range(1, VOCABULARY + 1)))
    while True:
        text = " ".join(source.choices(words, cum_weights=weights, k=DRAWN_WORDS))
        yield text[: text.rindex(" ", 0, TEXT_BYTES + 1)]


async def post(arguments: argparse.Namespace) -> float:
    texts = enumerate(list(islice(prose(), arguments.count)))
    async with AsyncClient(endpoints=[arguments.endpoint]) as client:
        if not await client.chat.rooms():
            await asyncio.gather(*(client.chat.create(f"room{number}") for number in range(ROOMS)))

        async def send() -> None:
            for number, text in texts:
                has_mention = arguments.mention_every and number // ROOMS % arguments.mention_every == 0
                mention = "@reader " if has_mention else ""
                await client.chat.send(f"room{number % ROOMS}", mention + text, sender="bench")

        began_s = time.perf_counter()
        await asyncio.gather(*(send() for _ in range(arguments.in_flight)))
        return float(arguments.count / (time.perf_counter() - began_s))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("endpoint")
    parser.add_argument("count", type=int)
    parser.add_argument("--mention-every", type=int, default=0)
    parser.add_argument("--in-flight", type=int, default=256)
    print(uvloop.run(post(parser.parse_args())))


if __name__ == "__main__":
    main()
