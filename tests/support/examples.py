"""Scales the number of random test cases with the Hypothesis profile."""

import pytest
from hypothesis import settings


def examples(*, percent: int) -> settings:
    """Returns settings with `percent` of the active Hypothesis profile's examples."""
    return settings(max_examples=max(1, settings().max_examples * percent // 100))


def seeds(count: int, *, thorough: int) -> pytest.MarkDecorator:
    """Parametrizes `seed` with `count` seeds, or `thorough` seeds in that profile. `-m hypothesis` selects them."""
    if settings.get_current_profile_name() == "thorough":
        count = thorough
    return pytest.mark.parametrize("seed", [pytest.param(seed, marks=pytest.mark.hypothesis) for seed in range(count)])
