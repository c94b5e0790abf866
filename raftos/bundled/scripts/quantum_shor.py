# /// script
# requires-python = ">=3.11,<3.14"
# dependencies = [
#     "qiskit==2.6.3",
#     "qiskit-aer==0.18.4",
# ]
# ///
"""Factor a small number with Shor's algorithm. Only coprime bases are tried, so a measured period decides."""

import argparse
import math
from fractions import Fraction
from typing import Any

import numpy as np
from qiskit import QuantumCircuit
from qiskit.synthesis import synth_qft_full
from qiskit_aer import AerSimulator

from raftos.bundled.report import BadInput, between, run_job

SHOTS = 64


def controlled_multiplication(factor: int, number: int) -> np.ndarray:
    """The permutation x -> factor * x mod number. The lowest bit is the control."""
    states = np.arange(2 << number.bit_length())
    states[1 : 2 * number : 2] = 2 * (factor * np.arange(number) % number) + 1
    return np.eye(len(states))[:, states]


def measure_periods(base: int, number: int, simulator: AerSimulator) -> list[int]:
    """Candidates for the order of `base`, from phase estimation."""
    bits = number.bit_length()
    counting = range(2 * bits)
    work = range(2 * bits, 3 * bits)
    circuit = QuantumCircuit(3 * bits, 2 * bits)
    circuit.h(counting)
    circuit.x(work[0])
    for qubit in counting:
        circuit.unitary(controlled_multiplication(pow(base, 1 << qubit, number), number), [qubit, *work])
    circuit.compose(synth_qft_full(2 * bits, inverse=True), counting, inplace=True)
    circuit.measure(counting, counting)
    counts = simulator.run(circuit, shots=SHOTS).result().get_counts()
    return sorted(
        {Fraction(int(phase, 2), 4**bits).limit_denominator(number).denominator for phase in counts}
    )


def main() -> dict[str, Any]:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("number", type=between(15, 127))
    parser.add_argument("--seed", type=between(0, 2**31))
    options = parser.parse_args()
    number = options.number
    simulator = AerSimulator(seed_simulator=options.seed)
    if number % 2 == 0 or all(root * root % number != 1 for root in range(2, number - 1)):
        raise BadInput(f"{number} is even, prime or a prime power; Shor's algorithm does not apply")
    for base in (each for each in range(2, number) if math.gcd(each, number) == 1):
        for period in measure_periods(base, number, simulator):
            factor = math.gcd(pow(base, period // 2, number) - 1, number)
            if period % 2 == 0 and pow(base, period, number) == 1 and 1 < factor < number:
                return {"factors": sorted([factor, number // factor]), "base": base, "period": period}
    raise SystemExit("no measurement gave a usable period; run it again")


if __name__ == "__main__":
    run_job(main)
