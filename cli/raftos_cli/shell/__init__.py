"""`raftos shell`: an interactive prompt and script runner."""
