"""Benchmarks with real processes. Each benchmark is a module with a function `run`. It also measures a baseline to
compare with. It never checks a target: docs/deploy/sizing.md does that.
"""
