"""A mirror between two clusters behind a slow line. scripts/bench-mirror runs it."""
