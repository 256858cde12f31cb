"""The fleet simulator: real agents of many simulated nodes, in one process.

It is a tool for demonstrations, benchmarks and load tests, and no part of the agent. The agent must never import it.
"""
