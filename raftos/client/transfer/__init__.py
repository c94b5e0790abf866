"""The SDK's data path for files."""
