"""Matches advisories against SBOMs to find the vulnerabilities of nodes and releases."""
