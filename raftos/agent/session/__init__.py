"""Interactive sessions on this node."""
