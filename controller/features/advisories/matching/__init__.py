"""Matches advisories against SBOMs, and answers what nodes and releases are exposed to (decision 167)."""
