"""Parses and verifies documents signed by builders and manufacturers. Shared by nodes, controllers and the CLI."""
