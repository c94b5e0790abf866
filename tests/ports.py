"""Finds free ports on loopback, for the servers that tests and benchmarks start."""

import itertools
import secrets
from contextlib import ExitStack, suppress

from raftos.errors import StartupError
from raftos.host import ports

BLOCK = 4
BLOCKS = range(ports.PORTS.stop, 32_768, BLOCK)
"""Above the ports of tasks and dev clusters, and below the ephemeral range: nothing else takes them."""

# In turn, since an earlier caller may not have bound its port yet. Each process starts at random.
_candidates = itertools.islice(itertools.cycle(BLOCKS), secrets.randbelow(len(BLOCKS)), None)


def free_port():
    """Return the first of four consecutive free ports. A member uses the second one for its peers."""
    for first in itertools.islice(_candidates, len(BLOCKS)):
        with ExitStack() as held, suppress(StartupError):
            for port in range(first, first + BLOCK):
                ports.hold_port(held, 0, port)
            return first
    raise AssertionError(f"no {BLOCK} consecutive ports from {BLOCKS.start} to {BLOCKS.stop} are free")
