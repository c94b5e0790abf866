"""The parts of `client.services`."""
