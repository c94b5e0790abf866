"""`raftos doctor`: checks of this host and of the cluster. They only read."""
