"""Chat rooms and messages."""

from raftos.state.domains.chat.types import *
from raftos.state.search_query import with_exclusions_required as with_exclusions_required
