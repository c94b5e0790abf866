"""A chunk store with a hot and a cold tier, and a chunk to move between them."""

import random
from contextlib import closing

from raftos.chunks.buffers import Buffers
from raftos.chunks.cold import ColdTier
from raftos.chunks.cold_owner import ColdOwner
from raftos.chunks.content import name_of
from raftos.chunks.tiered import TieredDisk

BUFFERS = Buffers(2)
CONTENT = random.Random(1).randbytes(70_001)
NAME = name_of(CONTENT)
OWNER = ColdOwner("cluster", "a", "id")
ALWAYS = float("inf")


def opened(folder, owner=OWNER):
    for name in ("hot", "cold"):
        (folder / name).mkdir(parents=True, exist_ok=True)
    return closing(
        TieredDisk(folder / "hot", BUFFERS, 0, ColdTier(folder / "hot", str(folder / "cold"), owner))
    )


def keep(disk, content=CONTENT):
    buffer = BUFFERS.take()
    buffer[: len(content)] = content
    disk.keep(name_of(content), buffer, len(content))


def tiers_of(folder, name=NAME):
    return [tier for tier in ("hot", "cold") if any((folder / tier).rglob(f"{name.hex()}*"))]
