"""Chat rooms and messages."""

from raftos.state.domains.chat.types import *
