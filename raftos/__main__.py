"""`python -m raftos --config FILE` runs one member.

It loads most of raftos, which takes a moment: Ctrl-C ends that too without a traceback, with 130.
"""

from __future__ import annotations

import sys


def main() -> int:
    try:
        if sys.argv[1:3] == ["snapshot", "inspect"]:  # Clients on every system verify snapshots.
            from raftos.node import offline

            return offline.main(sys.argv[1:])
        if sys.platform != "linux":
            sys.stderr.write("raftos: a member or agent needs Linux; only the CLI and the SDK run here\n")
            return 2
        from raftos.node.main import main as run

        return run()
    except KeyboardInterrupt:
        return 130


if __name__ == "__main__":
    sys.exit(main())
