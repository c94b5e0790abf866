"""The daemon of a dev cluster: the production daemon, on an event loop that enforces partitions."""
