"""Usage and budgets. The package exports the types that clients use."""

from raftos.state.domains.usage.types import *
