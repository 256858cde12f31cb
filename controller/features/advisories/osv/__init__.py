"""Parses OSV advisories, and determines whether they affect a component. This package performs no I/O."""
