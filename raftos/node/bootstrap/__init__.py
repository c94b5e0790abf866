"""Cluster bootstrap: finds or creates the cluster from a list of seeds."""
