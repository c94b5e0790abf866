"""Content-addressed chunk storage on one disk."""
