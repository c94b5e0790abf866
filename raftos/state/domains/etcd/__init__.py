"""The key space behind the etcd API."""

from raftos.state.domains.etcd.types import *
