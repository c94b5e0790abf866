"""The liveness mode: faults that never heal, and the progress that clients must make meanwhile."""
