"""The launcher: the process inside a job's task that fetches its files, runs it and stores its outputs.

It runs as the task's user with the task's credential. It imports only the standard library, so it starts
quickly and works with the system's Python where that user cannot read the daemon's installation.
"""
