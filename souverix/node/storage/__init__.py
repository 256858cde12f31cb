"""The agent's persistent state."""
