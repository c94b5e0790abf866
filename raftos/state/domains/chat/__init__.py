"""Chat rooms and messages."""

from raftos.state.domains.chat.vocabulary import *
