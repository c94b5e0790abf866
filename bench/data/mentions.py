"""Benchmark of unread counts and mentions, against 0.11.0, which has neither.

    python -m bench.data.mentions

Times `raftos chat rooms` for a reader who has read nothing in 100 rooms, where every tenth message mentions
them. Then compares the time per post. The two versions take turns, and each figure is a median.
"""

from __future__ import annotations

import argparse
import tempfile
from collections.abc import Callable
from functools import partial
from pathlib import Path
from statistics import median

from bench.files.contents import timed
from bench.harness.figures import parse_when_idle
from bench.harness.raftos_cluster import Raftos
from bench.release import clusters

RELEASE = "dc82a79"
SCRIPT = Path(__file__).parents[1] / "harness" / "chat_posts.py"
USUAL_MENTION_EVERY = 10
ROUND_SHARE = 20
"""A round posts this fraction of the stored messages, so that the whole run stays within two minutes."""


def compare(what: str, time_ms: Callable[[Raftos], float], old: Raftos, new: Raftos, rounds: int) -> None:
    figures: dict[Raftos, list[float]] = {old: [], new: []}
    for number in range(rounds):
        for cluster in (old, new) if number % 2 else (new, old):
            figures[cluster].append(time_ms(cluster))
    ratios = [ours / theirs for ours, theirs in zip(figures[new], figures[old], strict=True)]
    times = f"{median(figures[new]):.4g} ms against {median(figures[old]):.4g} ms"
    print(f"{what}: {times}, {median(ratios):.2f} x ({min(ratios):.2f} to {max(ratios):.2f})", flush=True)


def list_rooms_ms(cluster: Raftos) -> float:
    return 1000 * timed(partial(cluster.cli, "chat", "rooms"))


def measure(old: Raftos, new: Raftos, messages: int, rounds: int) -> None:
    leaders = {cluster: cluster.nodes()[0].endpoint for cluster in (old, new)}

    def post_ms(count: int, mention_every: int, cluster: Raftos) -> float:
        return 1000 / float(
            cluster.run_script(SCRIPT, leaders[cluster], str(count), f"--mention-every={mention_every}")
        )

    for cluster in (old, new):
        cluster.set_variable("RAFTOS_USER", "reader")
        post_ms(messages, USUAL_MENTION_EVERY, cluster)
        cluster.settle()
    compare(f"`chat rooms`, {messages:,} unread messages", list_rooms_ms, old, new, rounds)
    for what, every in (("a mention in every tenth", USUAL_MENTION_EVERY), ("a mention in each", 1)):
        compare(f"a post, {what}", partial(post_ms, messages // ROUND_SHARE, every), old, new, rounds)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--messages", type=int, default=200_000)
    parser.add_argument("--rounds", type=int, default=11)
    arguments = parse_when_idle(parser)
    with tempfile.TemporaryDirectory() as folder, clusters(Path(folder), RELEASE) as (_, old, new):
        measure(old, new, arguments.messages, arguments.rounds)


if __name__ == "__main__":
    main()
