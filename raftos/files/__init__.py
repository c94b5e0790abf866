"""File contents across members: upload, download, replication, repair and garbage collection."""
