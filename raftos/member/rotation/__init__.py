"""Rotation of the cluster secret: what follows it automatically, and what an operator must replace."""
