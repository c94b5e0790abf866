"""The cluster's feature level, and its record of backups."""

from raftos.state.domains.cluster.types import *
