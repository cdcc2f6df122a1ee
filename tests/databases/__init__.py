"""Real databases on mounts: the tests that scripts/databases runs, on the cluster of tests/ageing."""
