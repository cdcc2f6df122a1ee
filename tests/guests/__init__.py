"""Trials that need a kernel of their own, in User-Mode Linux. scripts/suites/guests runs them."""
