"""Runs the examples of the guide. `run.sh --help` says how to start it."""
