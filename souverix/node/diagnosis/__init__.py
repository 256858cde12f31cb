"""The `check`, `doctor` and `support-bundle` commands for agents and relays."""
