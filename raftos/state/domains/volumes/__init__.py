"""Volumes: directories on one node that outlast the instances of a service."""

from raftos.state.domains.volumes.types import *
