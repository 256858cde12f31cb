"""Commands to nodes: issuing them, and following their delivery."""
