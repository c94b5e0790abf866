"""The parts of `client.jobs` and `client.flows`."""
