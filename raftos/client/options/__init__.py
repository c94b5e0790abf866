"""Task options: their table, their parsers, and their conversion into a `Spec`."""
