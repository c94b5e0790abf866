"""Record a release's stored data, logs and public surface: `python -m tests.compat.record COMMIT`.

Everything is written by the commit's own code. A record is never made again.
Only this version and the previous release keep their `surface.txt`.
"""

import json
import shutil
import sys
import tempfile
from pathlib import Path

from tests.compat import stored_data
from tests.compat.releases import RECORDS, build

HERE = Path(__file__).parent


def record(commit, scratch, output):
    release, home = build(commit, scratch / "release"), scratch / "home"
    try:
        release.cli("dev", "start", "--detach", home=home)
        api = stored_data.Api(home)
        served = {"openapi": api.get("/openapi.json").decode(), "metrics": api.get("/metrics").decode()}
        expected = stored_data.write(release, home)
    finally:
        release.cli("dev", "stop", home=home, check=False)
    stored_data.pack(home, output / "home.tar.xz")
    (output / "expected.json").write_text(json.dumps(expected, indent=1) + "\n")
    given = json.dumps(served).encode()
    (output / "surface.txt").write_bytes(
        release.run("python", HERE / "surface.py", home=home, stdin=given).stdout
    )
    release.run("python", HERE / "logs.py", output / "logs.msgpack.xz", home=home, timeout_s=3600)


def main():
    if len(sys.argv) != 2:
        sys.exit(__doc__)
    commit = sys.argv[1]
    if (RECORDS / commit).exists():
        sys.exit(f"{commit} is recorded already, and a record never changes")
    with tempfile.TemporaryDirectory() as name:
        (output := Path(name) / "record").mkdir()
        record(commit, Path(name), output)
        shutil.copytree(output, RECORDS / commit)


if __name__ == "__main__":
    main()
