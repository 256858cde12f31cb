"""Looking into a node: its logs, and its local ports."""
