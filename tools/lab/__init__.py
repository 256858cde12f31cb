"""A federation of real processes on one machine, with bad links on demand. Tests, benchmarks and the demo use it."""
