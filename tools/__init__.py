"""What developers run, and nothing ships: the lab, the demo, benchmarks and generators."""
