"""Three minutes of broken links and cancelled requests do not leak controller memory."""

import pytest

from tools.benchmarks.soak import run

DURATION_S = 180.0

#: A 30 s warm-up does not fill all caches, so this allows more growth than the half-hour benchmark does.
MOST_PERCENT = 6.0


@pytest.mark.timeout(600)
def test_memory_does_not_grow_with_broken_links_and_cancelled_calls() -> None:
    result = run(DURATION_S)
    assert max(result["growth_percent"]) < MOST_PERCENT, result
