"""Release tests start programs in the same way as process tests."""

from tests.process.conftest import _quick_starts

__all__ = ["_quick_starts"]
