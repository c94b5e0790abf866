"""The audit log."""

from raftos.state.domains.audit.vocabulary import *
