"""What the attention queue shares with the rest of the controller: its settings, and signals for its probes."""
