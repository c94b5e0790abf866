"""The parts of `client.flows`."""
