"""The cluster's feature level."""

from raftos.state.domains.cluster.types import *
