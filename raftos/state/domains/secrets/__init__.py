"""Secrets, stored encrypted."""

from raftos.state.domains.secrets.types import *
