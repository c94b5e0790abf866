"""Interactive sessions."""

from raftos.state.domains.sessions.types import *
