"""The handlers of RPCs, by feature."""
