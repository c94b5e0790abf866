"""Prints the median seconds from the start of a write until a connected mirror reports it."""

import statistics
import time
from queue import SimpleQueue

from raftos import Client

WRITES = 200
TIMEOUT_S = 30


def main() -> None:
    seen_s: SimpleQueue[float] = SimpleQueue()
    delays_s = []
    with Client() as writer, Client() as reader:
        reader.kv.mirror("mirrored/", on_change=lambda _key, _value: seen_s.put(time.perf_counter()))
        for number in range(WRITES):
            began_s = time.perf_counter()
            writer.kv.put("mirrored/key", str(number))
            delays_s.append(seen_s.get(timeout=TIMEOUT_S) - began_s)
    print(statistics.median(delays_s))


if __name__ == "__main__":
    main()
