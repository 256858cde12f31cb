"""Fixtures shared with the agent's unit tests."""

from tests.unit.node.conftest import _close_databases

__all__ = ["_close_databases"]
