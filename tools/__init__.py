"""Developer tools, which are not shipped: the lab, the demo, benchmarks and generators."""
