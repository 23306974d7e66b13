"""Infrastructure for the integration tests: clusters, clients, fault injection and shared assertions."""
