"""The Raft algorithm without I/O: elections, replication, reads and membership changes."""
