"""Sends alarms to `alarm_webhook` and heartbeats to `heartbeat_url`, without a task, a disk or a quorum."""
