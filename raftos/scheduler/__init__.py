"""The task scheduler. Only `loop` performs I/O."""
