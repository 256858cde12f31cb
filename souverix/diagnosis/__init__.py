"""Shared implementation of the `check`, `doctor` and `support-bundle` commands.

`walk` tests the routes to a controller or relay and returns `findings`. `service` reproduces a systemd service's user
and proxy settings. `support_bundle` writes the diagnostic archive, and `redaction` removes secrets from it.
"""
