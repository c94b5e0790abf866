"""Decides what a playbook does, from the request and the hosts' facts. It performs no I/O."""
