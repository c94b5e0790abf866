# /// script
# requires-python = ">=3.11,<3.14"
# dependencies = [
#     "river==0.27.0",
#     "matplotlib==3.11.2",
# ]
# ///
"""Score rows by their Mahalanobis distance, which also finds unusual combinations of usual values."""

from typing import Any

import numpy as np
from river import covariance

from raftos.bundled.cells import is_number
from raftos.bundled.report import BadInput, between, note, plot, run_job, write_csv
from raftos.bundled.table import Table, table_parser

ROUNDS = 3
TRUSTED_SHARE = 0.9
FITTED_ROWS = 20_000

# Trimming makes a column that has mostly one value constant, so it keeps this share of its variance.
SPARSE_SHARE = 0.8
SPARSE_VARIANCE = 0.5


def distances(x: np.ndarray, trusted: np.ndarray, added_variance: np.ndarray) -> np.ndarray:
    estimate = covariance.EmpiricalCovariance()
    columns = range(x.shape[1])
    for row in np.random.default_rng(0).permutation(trusted)[:FITTED_ROWS].tolist():
        estimate.update(dict(enumerate(row)))
    matrix = np.array([[estimate[i, j].get() for j in columns] for i in columns])
    centered = x - trusted.mean(axis=0)
    precision = np.linalg.inv(matrix + np.diag(added_variance))
    return np.sqrt(np.abs((centered @ precision * centered).sum(axis=1)))


def complete_rows(table: Table, chosen: list[str] | None) -> tuple[list[str], np.ndarray]:
    """Unless columns were chosen, the emptiest are ignored until at least half of the rows are complete."""
    columns = {}
    for name in map(table.find, chosen) if chosen else table.without_identifiers(table.mostly(is_number)):
        if (values := table.measurements(name)) is not None:
            columns[name] = np.asarray(values)
        elif chosen:
            table.packed_numbers(name)  # Raises, and names the first text.
        else:
            note(f"ignoring the column {name!r}: it mixes numbers and text")
    if not columns:
        return [], np.empty(0)
    empty = {name: np.isnan(values) for name, values in columns.items()}
    while (is_incomplete := np.any([*empty.values()], axis=0)).mean() > 0.5 and len(empty) > 1 and not chosen:
        name = max(empty, key=lambda each: empty[each].sum())
        note(f"ignoring the column {name!r}: {empty.pop(name).sum():,} of its cells are empty")
    table.skip_rows(~is_incomplete, "an empty cell")
    return list(empty), np.column_stack([columns[name][~is_incomplete] for name in empty])


def main() -> dict[str, Any]:
    parser = table_parser(__doc__)
    parser.add_argument("--columns", nargs="+", help="default: all numeric columns")
    parser.add_argument("--top", type=between(1, 500), default=10, help="rows to list in the result")
    options = parser.parse_args()
    table = Table(options.file, options.decimal, options.ignore)
    names, x = complete_rows(table, options.columns)
    if not names or len(x) < 10 + 2 * len(names):
        raise BadInput(
            f"{options.file} needs a numeric column and at least {10 + 2 * len(names)} complete rows"
        )
    is_sparse = (x == np.median(x, axis=0)).mean(axis=0) >= SPARSE_SHARE
    trusted = x = (x - x.mean(axis=0)) / np.where(x.std(axis=0) > 0, x.std(axis=0), 1)
    for _ in range(ROUNDS):  # Refit without the most distant rows, so that anomalies do not hide each other.
        scores = distances(x, trusted, np.where(is_sparse, SPARSE_VARIANCE, 1e-9))
        trusted = x[scores <= np.quantile(scores, TRUSTED_SHARE)]
    lines = np.array(table.lines, dtype=int)
    top = np.argsort(-scores)[: options.top]
    write_csv("scores.csv", ["line", "score"], zip(lines, scores, strict=True))
    with plot("scores.png", xlabel="line", ylabel="anomaly score") as axes:
        axes.plot(lines, scores, ".", lines[top], scores[top], "ro")
    return {
        "rows": len(x),
        "columns": names,
        "top": [{"line": int(lines[at]), "score": round(scores[at], 2)} for at in top],
        **table.summary(),
    }


if __name__ == "__main__":
    run_job(main)
