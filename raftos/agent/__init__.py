"""Runs tasks on a node, and reports their state and the node's load."""
