"""Named counters."""

from raftos.state.domains.counters.types import *
