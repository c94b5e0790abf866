"""The names and default task options of the bundled jobs."""

from __future__ import annotations

from pathlib import Path
from typing import Literal, NamedTuple

_PACKAGE = Path(__file__).parents[1]
_LIBRARIES = (
    "bundled/table.py",
    "bundled/rows.py",
    "bundled/cells.py",
    "bundled/report.py",
    "bundled/dask_tls.py",
    "launcher/api.py",
    "launcher/layout.py",
)


class BundledJob(NamedTuple):
    name: str
    usage: str
    summary: str
    task_count: int | None = None
    group_port: str | None = None
    """If set, the tasks start together and get a port with this name."""
    access: Literal["user"] | None = None
    """The role of the token that it needs."""

    @property
    def file(self) -> Path:
        return _PACKAGE / "bundled" / "scripts" / f"{self.name.replace('.', '_')}.py"

    @property
    def takes_file(self) -> bool:
        return self.usage.startswith("FILE")


JOBS = {
    job.name: job
    for job in (
        BundledJob("analytics.forecast", "FILE.csv", "Forecast a time series (statsforecast)"),
        BundledJob("analytics.anomalies", "FILE.csv", "Find unusual rows (river)"),
        BundledJob("analytics.tune", "FILE.csv", "Tune a model across nodes (Optuna)", 2, access="user"),
        BundledJob("analytics.train", "FILE.csv", "Train across nodes (LightGBM, Dask)", 2, "dask"),
        BundledJob("quantum.bell", "[QUBITS]", "Measure entangled qubits (Qiskit Aer)"),
        BundledJob("quantum.grover", "BITS", "Search for a bit string (Qiskit Aer)"),
        BundledJob("quantum.shor", "NUMBER", "Factor a small number (Qiskit Aer)"),
        BundledJob("quantum.circuit", "FILE.qasm", "Simulate OpenQASM (Qiskit Aer)"),
        BundledJob("quantum.code", "[DISTANCE]...", "Test a surface code (stim, PyMatching)"),
    )
}


def libraries() -> dict[str, bytes]:
    """The modules that are uploaded beside a bundled script, by relative path."""
    return {f"raftos/{name}": (_PACKAGE / name).read_bytes() for name in _LIBRARIES}
