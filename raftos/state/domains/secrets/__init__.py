"""Secrets, stored encrypted."""

from raftos.state.domains.secrets.vocabulary import *
