"""Advisories: which nodes have known vulnerabilities, and what fixes them."""
