"""The contract of the log port, as test classes that the tests of each log adapter inherit (see `suite.py`)."""

import pytest

pytest.register_assert_rewrite(*(f"{__name__}.{module}" for module in ("archive", "log", "records", "trimming")))
