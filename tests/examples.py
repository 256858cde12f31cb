"""Adjusts the number of examples for a property that is unusually cheap or expensive."""

from __future__ import annotations

from hypothesis import settings


def examples(*, percent: int) -> settings:
    """Returns settings with `percent` of the active Hypothesis profile's examples."""
    return settings(max_examples=max(1, settings().max_examples * percent // 100))
