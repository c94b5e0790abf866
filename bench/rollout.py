"""Times a rollout of the chart and image, and of the last release's. Needs what tests/deploy/ needs.

    python -m bench.rollout [--rounds 2] [--dns-cache 30]

Both releases run on the same three kubelets, and restart in turns. The time is that of `helm upgrade --wait`,
so it includes the chart's guard.
"""

from __future__ import annotations

import argparse
import statistics
import tempfile
import time
from pathlib import Path

from tests.deploy.containers import LAST_RELEASE, REGISTRY, ROOT
from tests.deploy.kubernetes import Kubernetes
from tests.deploy.manual import READY, nodes

CHARTS = {"released": f"./released/{LAST_RELEASE}", "current": "deploy/helm/raftos"}
FILL = "head -c 20000000 /dev/urandom | raftos fs put - /data.bin"


def roll_out(cluster: Kubernetes, name: str, number: int) -> float:
    """Install or upgrade the release in the namespace `name`, and return the seconds until it is ready."""
    values = f"image.repository={REGISTRY},podLabels.round=r{number}"
    upgrade = f"helm upgrade --install raftos {CHARTS[name]} --create-namespace --wait --timeout 15m"
    started_s = time.monotonic()
    cluster.run(f"{upgrade} -n {name} --set {values}\n{READY} -n {name}", cluster.folder)
    return time.monotonic() - started_s


def compare(cluster: Kubernetes, rounds: int, dns_cache_s: int) -> None:
    times: dict[str, list[float]] = {name: [] for name in CHARTS}
    for name in CHARTS:
        roll_out(cluster, name, 0)
        cluster.run(f"kubectl exec -n {name} raftos-0 -- sh -c '{FILL}'")
    cluster.start_dns(dns_cache_s)
    for number in range(1, rounds + 1):
        for name, found in times.items():
            cluster.wait(f"kubectl exec -n {name} raftos-0 -- raftos status --check-members", 300)
            found.append(roll_out(cluster, name, number))
            print(f"{name}: {found[-1]:.0f} s", flush=True)
    ratio = statistics.median(times["current"]) / statistics.median(times["released"])
    print(f"{ratio:.2f} x as long as {LAST_RELEASE}")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=2)
    parser.add_argument("--dns-cache", type=int, default=30, help="seconds; kubeadm's CoreDNS has 30")
    arguments = parser.parse_args()
    kept = ROOT / ".pytest_cache" / "d" / "debian"
    kept.mkdir(parents=True, exist_ok=True)
    with (
        tempfile.TemporaryDirectory() as folder,
        nodes(Path(folder), kept, releases=[LAST_RELEASE]) as cluster,
    ):
        compare(cluster, arguments.rounds, arguments.dns_cache)


if __name__ == "__main__":
    main()
