# /// script
# requires-python = ">=3.11,<3.14"
# dependencies = [
#     "qiskit==2.6.3",
#     "qiskit-aer==0.18.4",
# ]
# ///
"""Measure a Bell pair, or a GHZ state of more qubits: all qubits of a shot agree."""

import argparse

from qiskit import QuantumCircuit
from qiskit_aer import AerSimulator

from raftos.bundled.report import between, run_job


def main() -> dict[str, int]:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("qubits", type=between(2, 500), nargs="?", default=2)
    parser.add_argument("--shots", type=between(1, 10**7), default=1000)
    parser.add_argument("--seed", type=between(0, 2**31))
    options = parser.parse_args()
    circuit = QuantumCircuit(options.qubits)
    circuit.h(0)
    circuit.cx(0, range(1, options.qubits))
    circuit.measure_all()
    simulator = AerSimulator(method="stabilizer", seed_simulator=options.seed)
    return dict(sorted(simulator.run(circuit, shots=options.shots).result().get_counts().items()))


if __name__ == "__main__":
    run_job(main)
