"""The logs and snapshots of users' replicated classes."""

from raftos.state.domains.replicated.types import *
