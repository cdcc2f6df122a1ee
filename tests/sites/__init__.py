"""Two sites and a tie-breaker in network namespaces, for scripts/sites and scripts/cluster --sites."""
