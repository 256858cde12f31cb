"""The client tests reuse the scripted controllers of the CLI tests."""

from tests.unit.cli.conftest import controller as controller
from tests.unit.cli.conftest import serve as serve
