"""Process supervision, in a process that outlives the daemon and needs only the standard library."""
