"""The deterministic, replicated state machine on SQLite."""
