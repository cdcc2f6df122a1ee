"""Small calls beside heavy loads, behind slow links and disks. scripts/bench-neighbours runs it."""
