"""The fleet simulator, which runs real agents for many simulated nodes in one process.

It is intended for demos, benchmarks and load tests. The agent must never import it.
"""
