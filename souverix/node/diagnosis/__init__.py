"""`check`, `doctor` and `support-bundle` of an agent or a relay."""
