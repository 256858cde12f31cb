"""Three minutes of broken links and cancelled requests do not leak controller memory."""

from __future__ import annotations

import pytest

from tools.benchmarks.soak import run

DURATION_S = 180.0

#: The first half minute is too short to fill all caches, so a little more may be added than in half an hour.
MOST_PERCENT = 6.0


@pytest.mark.timeout(600)
def test_memory_does_not_grow_with_broken_links_and_cancelled_calls() -> None:
    result = run(DURATION_S)
    assert max(result["growth_percent"]) < MOST_PERCENT, result
