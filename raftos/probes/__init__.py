"""Health checks of services, which agents and the leader run."""
