"""A local cluster of real daemons, for `raftos dev` and `raftos.testing`."""
