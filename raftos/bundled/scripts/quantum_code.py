# /// script
# requires-python = ">=3.11,<3.14"
# dependencies = [
#     "stim==1.16.0",
#     "pymatching==2.4.0",
#     "matplotlib==3.11.2",
# ]
# ///
"""Count the logical errors of a rotated surface code under circuit noise, for several code distances."""

import argparse
from typing import Any

import pymatching
import stim

from raftos.bundled.report import between, plot, run_job

BATCH = 10_000


def logical_errors(distance: int, noise: float, shots: int, seed: int | None) -> int:
    circuit = stim.Circuit.generated(
        "surface_code:rotated_memory_z",
        distance=distance,
        rounds=distance,
        after_clifford_depolarization=noise,
        after_reset_flip_probability=noise,
        before_measure_flip_probability=noise,
        before_round_data_depolarization=noise,
    )
    decoder = pymatching.Matching.from_detector_error_model(
        circuit.detector_error_model(decompose_errors=True)
    )
    sampler = circuit.compile_detector_sampler(seed=seed)
    errors = 0
    for done in range(0, shots, BATCH):
        syndromes, flips = sampler.sample(min(BATCH, shots - done), separate_observables=True)
        errors += int((decoder.decode_batch(syndromes) != flips).sum())
    return errors


def main() -> dict[str, Any]:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("distances", type=between(2, 25), nargs="*", default=[3, 5, 7])
    parser.add_argument("--noise", type=float, default=0.004, help="the error probability of each operation")
    parser.add_argument("--shots", type=between(1, 10**10), default=100_000)
    parser.add_argument("--seed", type=between(0, 2**31))
    options = parser.parse_args()
    if not 0 < options.noise < 0.5:
        parser.error("--noise must be above 0 and below 0.5")
    errors = {
        each: logical_errors(each, options.noise, options.shots, options.seed)
        for each in sorted(options.distances)
    }
    with plot("errors.png", xlabel="code distance", ylabel="logical error rate") as axes:
        axes.plot(list(errors), [count / options.shots for count in errors.values()], "o-")
    return {"shots": options.shots, "logical_errors": errors}


if __name__ == "__main__":
    run_job(main)
