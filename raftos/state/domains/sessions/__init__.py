"""Interactive sessions."""

from raftos.state.domains.sessions.vocabulary import *
