"""Builds the container image and prints its unpacked size. Needs root, podman and debootstrap.

    python -m bench.image

The base is a local `debootstrap --variant=minbase`, which is larger than the default `debian:bookworm-slim`.
"""

from __future__ import annotations

import tempfile
from pathlib import Path

from tests.deploy.containers import ROOT, engine


def main() -> None:
    kept = ROOT / ".pytest_cache" / "d" / "debian"
    kept.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory() as folder, engine(Path(folder), kept) as containers:
        print(f"{containers.unpacked_bytes() / 1e6:.0f} MB unpacked")


if __name__ == "__main__":
    main()
