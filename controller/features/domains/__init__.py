"""Domains: the tree, authority over its parts, their lag and their availability."""
