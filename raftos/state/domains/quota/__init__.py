"""Quotas on the size of the state."""

from raftos.state.domains.quota.types import *
