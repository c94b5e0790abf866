"""A task's output, while it runs and afterwards, against reading the same text from a local file."""

from __future__ import annotations

from collections.abc import Iterator

from bench.harness.figures import Row
from bench.survey.inputs import MB
from bench.survey.lab import KV_PUT, Lab, returns

LINE = b"a line of a log, of about the usual length, with the number 1234567 in it\n"


def output(lab: Lab, megabytes: int) -> Iterator[Row]:
    lines = megabytes * MB // len(LINE)
    file = lab.folder / "log"
    file.write_bytes(LINE * lines)
    name = lab.label()
    cat = lab.prints("cat log", LINE, lines)
    prints = f"yes {LINE.decode().strip()} | head -n {lines}"  # An isolated task cannot read the file.
    submit = f"raftos task submit --name {name} --output-limit 1GiB --wait -- sh -c '{prints}'"
    yield lab.row(
        f"`task submit --wait` with {megabytes} MB, against cat", lab.prints(submit, LINE, lines), cat
    )
    yield lab.row(
        f"`logs` of {megabytes} MB, against cat", lab.prints(f"raftos logs {name}", LINE, lines), cat
    )
    yield lab.row(
        f"`logs --tail 10` of {megabytes} MB, against `kv put`",
        lab.prints(f"raftos logs {name} --tail 10", LINE, 10),
        lab.prints(KV_PUT, "key: version"),
    )
    task = next(iter(lab.client.tasks.list(name=name))).id
    read = returns(lambda: sum(len(piece.data) for piece in lab.client.tasks.logs(task)), lines * len(LINE))
    yield lab.row(f"the SDK's logs of {megabytes} MB, against cat", read, cat)


def rows(lab: Lab) -> Iterator[Row]:
    for megabytes in lab.sizes(1, 100):
        yield from output(lab, megabytes)
