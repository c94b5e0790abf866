"""The ledger. The package exports the types that clients use."""

from raftos.state.domains.ledger.blocks import *
from raftos.state.domains.ledger.types import *
