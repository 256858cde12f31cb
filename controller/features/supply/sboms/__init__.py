"""Indexes SBOMs to find the nodes that run a package, and records each node's SBOM history."""
