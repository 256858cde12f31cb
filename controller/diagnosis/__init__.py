"""The controller's `check`, `doctor` and `support-bundle` commands."""
