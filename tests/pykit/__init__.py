"""What the tests in Python share: waits, processes, namespaces and clusters. It needs no other package."""
