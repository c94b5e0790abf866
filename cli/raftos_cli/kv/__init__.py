"""`raftos kv`: the key-value store."""
