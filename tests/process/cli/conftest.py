"""Fixtures shared with the command line's unit tests."""

from tests.unit.cli.conftest import _own_environment, controller, serve

__all__ = ["_own_environment", "controller", "serve"]
