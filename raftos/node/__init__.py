"""The daemon's entry points, which wire all other packages together."""
