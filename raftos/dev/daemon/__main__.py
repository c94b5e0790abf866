"""`python -m raftos.dev.daemon --config FILE` runs one node of a dev cluster, in the node's directory."""

from __future__ import annotations

import gc
import sys

if __name__ == "__main__":
    gc.disable()  # As in `python -m raftos`, which enables it after its own imports.
    import uvloop

    from raftos.__main__ import main
    from raftos.dev.daemon.loop import PartitionedLoop

    uvloop.Loop = PartitionedLoop  # type: ignore[misc]
    sys.exit(main())  # Through runpy, the deeper stack makes the imports a quarter slower on Python 3.11.
