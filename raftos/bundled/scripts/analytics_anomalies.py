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
from raftos.bundled.report import BadInput, between, plot, run_job, write_csv
from raftos.bundled.table import Table, table_parser

ROUNDS = 3
TRUSTED_SHARE = 0.9
FITTED_ROWS = 20_000


def distances(x: np.ndarray, trusted: np.ndarray) -> np.ndarray:
    estimate, columns = covariance.EmpiricalCovariance(), range(x.shape[1])
    for row in np.random.default_rng(0).permutation(trusted)[:FITTED_ROWS].tolist():
        estimate.update(dict(enumerate(row)))
    matrix = np.array([[estimate[i, j].get() for j in columns] for i in columns])
    centered = x - trusted.mean(axis=0)
    precision = np.linalg.inv(matrix + 1e-9 * np.eye(len(columns)))  # A column may be constant.
    return np.sqrt(np.abs((centered @ precision * centered).sum(axis=1)))


def main() -> dict[str, Any]:
    parser = table_parser(__doc__)
    parser.add_argument("--columns", nargs="+", help="default: all numeric columns")
    parser.add_argument("--top", type=between(1, 500), default=10, help="rows to list in the result")
    options = parser.parse_args()
    table = Table(options.file, options.decimal)
    names = [table.find(name) for name in options.columns or table.mostly(is_number)]
    if not names or len(table.lines) < 10 + 2 * len(names):
        raise BadInput(f"{options.file} needs a numeric column and at least {10 + 2 * len(names)} rows")
    x = np.column_stack([table.packed_numbers(name, required=True) for name in names])
    trusted = x = (x - x.mean(axis=0)) / np.where(x.std(axis=0) > 0, x.std(axis=0), 1)
    for _ in range(ROUNDS):  # Refit without the most distant rows, so that anomalies do not hide each other.
        scores = distances(x, trusted)
        trusted = x[scores <= np.quantile(scores, TRUSTED_SHARE)]
    lines, top = np.array(table.lines, dtype=int), np.argsort(-scores)[: options.top]
    write_csv("scores.csv", ["line", "score"], zip(lines, scores, strict=True))
    with plot("scores.png", xlabel="line", ylabel="anomaly score") as axes:
        axes.plot(lines, scores, ".", lines[top], scores[top], "ro")
    return {
        "rows": len(x),
        "columns": names,
        "top": [{"line": int(lines[at]), "score": round(scores[at], 2)} for at in top],
    }


if __name__ == "__main__":
    run_job(main)
