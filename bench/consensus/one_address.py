"""Failover for clients that know one address: `python -m bench.consensus.one_address`.

It needs root, HAProxy, iproute2 and nftables.
"""

from __future__ import annotations

import argparse
import sys
import tempfile
import time
from pathlib import Path

from bench.harness.figures import median, parse_when_idle
from tests.network.balanced import programs
from tests.network.balanced.hosts import CLIENTS, BalancedSite, balanced_site, count, wait_for_rounds
from tests.network.sites import MEMBERS
from tests.waiting import wait_until

CLIENT_COUNT = 6
SETTLING_S = 10.0
OBSERVED_S = 2.0
NAME_TARGET_S = 5.0
ROUNDS = 3
IDLE_S = 12.0
PUT_TARGET_S = 5.0
OUTAGE_S = 30.0


def new_put_s(site: BalancedSite) -> float:
    """Return the median time of `raftos kv put` at the members' shared name."""
    times_s = []
    for _ in range(ROUNDS):
        began_s = time.monotonic()
        site.put_at_name()
        times_s.append(time.monotonic() - began_s)
    return median(times_s)


def served_clients(site: BalancedSite) -> int:
    """Cut off each member in turn, and return the fewest clients that work after `SETTLING_S`."""
    names = [f"client{number}" for number in range(CLIENT_COUNT)]
    clients = [site.launch(name, sys.executable, programs.__file__, "sdk", name) for name in names]
    wait_until("all clients work", lambda: all(count(client, "served") for client in clients), 60)
    served = []
    for member in MEMBERS:
        with site.cut_off(member):
            time.sleep(SETTLING_S)
            before = {client: count(client, "served") for client in clients}
            time.sleep(OBSERVED_S)
            served.append(sum(count(client, "served") > before[client] for client in clients))
        site.wait_until_healthy()
    return min(served)


def slowest_put_s(site: BalancedSite) -> float:
    """Return the longest boto3 put on a connection whose member was cut off `IDLE_S` earlier."""
    site.prepare_s3()
    times_s = []
    for member in MEMBERS:
        site.variables["GATE"] = str(site.folder / f"gate-{member}")
        # The balancer takes the members in turn, so each has two of these clients.
        names = [f"put{number}" for number in range(CLIENT_COUNT)]
        clients = [site.launch(name, sys.executable, programs.__file__, "timed-put", name) for name in names]
        wait_until("all are connected", lambda each=clients: all(count(c, "connected") for c in each), 60)
        with site.cut_off(member):
            time.sleep(IDLE_S)
            Path(site.variables["GATE"]).touch()
            for client in clients:
                client.wait(120)
                times_s.append(float(client.output.read_text().split()[-1]))
        site.wait_until_healthy()
    return max(times_s)


def served_fallbacks(site: BalancedSite) -> tuple[int, int]:
    """Return how many of a program's fallbacks to a stale read are served in an outage, and their number."""
    client = site.launch("fallback", sys.executable, programs.__file__, "fallback", "flag")
    wait_for_rounds([client], 1)
    with site.outage():
        time.sleep(OUTAGE_S)
        return count(client, "stale"), count(client, "stale") + count(client, "failed")


def main() -> int:
    parse_when_idle(argparse.ArgumentParser(description=__doc__))
    with tempfile.TemporaryDirectory() as folder, balanced_site(Path(folder)) as site:
        healthy_s = new_put_s(site)
        with site.cut_off("n1", [CLIENTS]):
            silent_s = new_put_s(site)
        print(
            f"a new put at a name whose first address is silent: {silent_s:.2f} s, against {healthy_s:.2f} s"
        )
        put_s = slowest_put_s(site)
        print(f"a boto3 put behind HAProxy, {IDLE_S:g} s after its member was cut off: {put_s:.2f} s")
        served = served_clients(site)
        print(f"clients behind HAProxy that are served after {SETTLING_S:g} s: {served} of {CLIENT_COUNT}")
    with tempfile.TemporaryDirectory() as folder, balanced_site(Path(folder)) as site:
        stale, fallbacks = served_fallbacks(site)
        print(f"fallbacks to a stale read that are served behind HAProxy: {stale} of {fallbacks}")
    is_slow = silent_s > NAME_TARGET_S or put_s > PUT_TARGET_S
    return int(is_slow or served < CLIENT_COUNT or stale < max(1, fallbacks))


if __name__ == "__main__":
    sys.exit(main())
