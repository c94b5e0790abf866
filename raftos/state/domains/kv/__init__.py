"""The key-value store and locks."""

from raftos.state.domains.kv.types import *
