"""Why a join does not succeed. Each message is shown to a person unchanged."""

from __future__ import annotations


class JoinRefused(Exception):
    """The controller refuses, or cannot be trusted. A person must act; the text says how."""


class JoinUnavailable(Exception):
    """No controller that could decide answers at an address now."""
