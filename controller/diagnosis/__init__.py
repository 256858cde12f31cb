"""`check`, `doctor` and `support-bundle` of a controller."""
