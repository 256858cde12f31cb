"""What an agent keeps in its state directory."""
