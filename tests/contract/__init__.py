"""Conformance tests for the log interface, which each backend's tests inherit (see `suite.py`)."""

import pytest

pytest.register_assert_rewrite(*(f"{__name__}.{module}" for module in ("archive", "log", "records", "trimming")))
