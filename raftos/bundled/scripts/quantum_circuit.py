# /// script
# requires-python = ">=3.11,<3.14"
# dependencies = [
#     "qiskit==2.6.3",
#     "qiskit-aer==0.18.4",
#     "qiskit-qasm3-import>=0.6,<1",
# ]
# ///
"""Simulate an OpenQASM 2 or 3 circuit. All qubits are measured if the circuit has no measurement."""

import argparse
import codecs
import re
from collections import Counter
from pathlib import Path
from typing import Any

from openqasm3.parser import QASM3ParsingError
from qiskit import QiskitError, QuantumCircuit, qasm3, transpile
from qiskit_aer import AerSimulator

from raftos.bundled.report import BadInput, between, run_job, write_csv

MAX_FILE_BYTES = 16 << 20
LISTED_OUTCOMES = 256


def load(file: Path) -> QuantumCircuit:
    if file.stat().st_size > MAX_FILE_BYTES:
        raise BadInput(f"{file} is larger than {MAX_FILE_BYTES >> 20} MiB")
    is_wide = file.read_bytes().startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE))
    text = file.read_text("utf-16" if is_wide else "utf-8-sig", errors="replace")
    is_version_3 = re.search(r"(?m)^\s*(OPENQASM\s+3|qubit\b)", text)
    circuit = qasm3.loads(text) if is_version_3 else QuantumCircuit.from_qasm_str(text)
    if not circuit.num_qubits:
        raise BadInput(f"{file} declares no qubits")
    if not any(instruction.clbits for instruction in circuit.data):
        circuit.measure_all(add_bits=circuit.num_clbits < circuit.num_qubits)
    return circuit


def main() -> dict[str, Any]:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("file", type=Path)
    parser.add_argument("--shots", type=between(1, 10**7), default=1000)
    parser.add_argument("--seed", type=between(0, 2**31))
    options = parser.parse_args()
    simulator = AerSimulator(seed_simulator=options.seed)
    try:
        circuit = transpile(load(options.file), simulator, optimization_level=0)
        counts = Counter(simulator.run(circuit, shots=options.shots).result().get_counts()).most_common()
    except (QiskitError, QASM3ParsingError) as error:
        raise BadInput(f"{options.file}: {str(error) or 'invalid OpenQASM syntax'}") from error
    write_csv("counts.csv", ["outcome", "count"], counts)
    listed = counts[:LISTED_OUTCOMES]
    rest = counts[LISTED_OUTCOMES:]
    return {"counts": dict(listed), "unlisted_shots": sum(count for _, count in rest)}


if __name__ == "__main__":
    run_job(main)
