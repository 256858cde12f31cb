from __future__ import annotations

import pytest

from tests.conftest import find_program
from tools.benchmarks import advisories


@pytest.mark.system
@pytest.mark.usefixtures("outside")
def test_a_small_run_passes_its_own_checks() -> None:
    find_program("osv-scanner")
    assert advisories.run(nodes=10, records=200, scanned=1)["vulnerabilities"] > 50
