"""Relays heartbeats and calls between agents and the leader."""
