"""Contract tests: one suite that every adapter of a port must pass."""
