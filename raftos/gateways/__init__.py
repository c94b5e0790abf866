"""Gateways that serve the protocols of other systems."""
