"""Benchmarks with real processes. Each benchmark is a module with a function `run`. It also measures a baseline to
compare with. The results are published in docs/deploy/sizing.md.
"""
