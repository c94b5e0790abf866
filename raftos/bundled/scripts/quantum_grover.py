# /// script
# requires-python = ">=3.11,<3.14"
# dependencies = [
#     "qiskit==2.6.3",
#     "qiskit-aer==0.18.4",
# ]
# ///
"""Find a marked bit string with Grover's search, using one qubit per bit."""

import argparse
import math
import re
from typing import Any

from qiskit import QuantumCircuit
from qiskit_aer import AerSimulator

from raftos.bundled.report import between, run_job


def flip_phase(circuit: QuantumCircuit, bits: str) -> None:
    zeros = [qubit for qubit, bit in enumerate(reversed(bits)) if bit == "0"]
    for qubit in zeros:
        circuit.x(qubit)
    circuit.mcp(math.pi, list(range(1, len(bits))), 0)
    for qubit in zeros:
        circuit.x(qubit)


def main() -> dict[str, Any]:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("bits", help="the item, such as 101100")
    parser.add_argument("--shots", type=between(1, 10**7), default=100)
    parser.add_argument("--seed", type=between(0, 2**31))
    options = parser.parse_args()
    if not re.fullmatch("[01]{2,20}", options.bits):
        parser.error("the item must have 2 to 20 binary digits")
    size = len(options.bits)
    circuit = QuantumCircuit(size)
    iterations = math.floor(math.pi / 4 / math.asin(2 ** (-size / 2)))
    circuit.h(range(size))
    for _ in range(iterations):
        for bits in (options.bits, "0" * size):  # The oracle, then the reflection about the mean.
            flip_phase(circuit, bits)
            circuit.h(range(size))
    circuit.measure_all()
    counts = AerSimulator(seed_simulator=options.seed).run(circuit, shots=options.shots).result().get_counts()
    return {
        "found": max(counts, key=counts.get),
        "hits": counts.get(options.bits, 0),
        "shots": options.shots,
        "iterations": iterations,
    }


if __name__ == "__main__":
    run_job(main)
