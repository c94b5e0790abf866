"""Users and tokens."""

from raftos.state.domains.access.vocabulary import *
