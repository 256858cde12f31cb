"""The agent's workers, which run commands, apply the desired state and report the node's state."""
