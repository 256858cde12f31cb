"""A local federation of real processes with network fault injection, for tests, benchmarks and the demo."""
