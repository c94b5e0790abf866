"""The registry of nodes that run tasks."""

from raftos.state.domains.agents.types import *
