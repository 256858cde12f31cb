"""The console's release tests use the same federation and browser as its process tests."""

from tests.process.console.conftest import browser, stage

__all__ = ["browser", "stage"]
