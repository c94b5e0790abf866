"""The `raftos` command line.

PYTEST_DONT_REWRITE, for the same reason as in `raftos`.
"""
