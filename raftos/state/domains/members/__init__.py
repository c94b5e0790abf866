"""The names, addresses and liveness of members."""

from raftos.state.domains.members.types import *
