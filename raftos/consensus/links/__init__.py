"""Authenticated connections between members."""
