"""Moves nodes through their lifecycle: maintenance, quarantine and decommissioning."""
