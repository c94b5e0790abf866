"""Inodes: the file namespace as mounts use it, with file identities and file locks."""

from raftos.state.domains.inodes.types import *
