"""Plain tasks, one at a time and in arrays, and their listing."""

from __future__ import annotations

from collections.abc import Iterator

from bench.harness.figures import Row
from bench.survey.lab import KV_PUT, Lab, returns


def listing(lab: Lab, count: int) -> Iterator[Row]:
    # No node has the label, so the tasks stay pending.
    array = lab.client.tasks.submit(["true"], count=count, where={"absent": "yes"}).id
    keys = lab.prints(f"raftos kv ls {lab.store_keys(count)}", "key-", count)
    for option in ("", " -o json"):
        ours = lab.prints(f"raftos task ls {array}{option}", "pending", count)
        yield lab.row(f"`task ls{option}` of {count:,} tasks, against `kv ls`", ours, keys)
    lab.client.tasks.cancel(array)


def rows(lab: Lab) -> Iterator[Row]:
    tasks = lab.client.tasks
    count = lab.size(20)
    serial = returns(
        lambda: [tasks.wait(tasks.submit(["true"]).id).state for _ in range(count)], ["succeeded"] * count
    )
    yield lab.bounded_row(
        f"{count} tasks, one after another, against puts", serial, lab.puts(count), rounds=5, max_ratio=15
    )
    yield lab.row(
        "`task submit --wait`, against `kv put`",
        lab.prints("raftos task submit --wait -- echo done", "done"),
        lab.prints(KV_PUT, "key: version"),
    )
    for count in lab.sizes(20, 500):
        (lab.folder / "items").write_text("item\n" * count)
        yield lab.row(
            f"an array of {count} tasks, against `xargs -P2`",
            lab.prints(f"raftos task submit --wait --count {count} -- echo item", "item", count),
            lab.prints("xargs -P2 -n1 -a items echo", "item", count),
        )
    for count in lab.sizes(200, 10_000):
        yield from listing(lab, count)
