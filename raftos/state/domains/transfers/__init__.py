"""Transfers: exports, imports and moves of volumes, through the file store."""

from raftos.state.domains.transfers.types import *
