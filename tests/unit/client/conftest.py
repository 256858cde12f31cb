"""Fixtures of the client's tests: the scripted controllers of the command line's tests."""

from __future__ import annotations

from tests.unit.cli.conftest import controller as controller
from tests.unit.cli.conftest import serve as serve
