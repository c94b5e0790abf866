"""Fires triggers, on the leader."""
