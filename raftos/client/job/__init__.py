"""The parts of `client.jobs`."""
