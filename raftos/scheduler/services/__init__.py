"""Keeps services at their desired state; runs on the leader beside task scheduling."""
