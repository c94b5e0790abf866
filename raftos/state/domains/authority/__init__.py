"""The cluster's record of its secret's rotations, and the links between its CAs."""

from raftos.state.domains.authority.types import *
