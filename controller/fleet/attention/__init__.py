"""Settings and input signals that the attention queue shares with the rest of the controller."""
