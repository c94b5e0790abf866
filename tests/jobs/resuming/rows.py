"""Appends buffered rows to its checkpoint, has no handler, and resumes after the lines that it finds."""

import json

from progress import CHECKPOINT, State


def append_row():
    global count  # noqa: PLW0603
    json.dump([count] * 1_500, rows)
    rows.write("\n")
    count += 1


with (CHECKPOINT / "rows.jsonl").open("a+") as rows:
    rows.seek(0)
    count = len(rows.readlines())
    State(before_save=rows.flush).run(append_row)
    rows.seek(0)
    assert [json.loads(line) for line in rows] == [[number] * 1_500 for number in range(count)]
