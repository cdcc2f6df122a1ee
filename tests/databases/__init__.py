"""Real databases on mounts: the tests that scripts/suites/databases runs, on the cluster of tests/ageing."""
