"""The audit log."""

from raftos.state.domains.audit.types import *
