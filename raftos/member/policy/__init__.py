"""Enforcement of access policies. Start with `rules.py`."""
