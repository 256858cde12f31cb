"""Benchmarks with real processes. The results are published in docs/deploy/sizing.md.

Each benchmark is a module with a `run` function, which also measures a baseline.
"""
