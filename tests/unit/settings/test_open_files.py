"""The open file limit."""

import resource

import pytest

from souverix.settings.open_files import RESERVED_DESCRIPTORS, allow_connections


@pytest.mark.parametrize(
    ("before", "soft", "enough_for"),
    [
        ((1024, 524_288), 20_000 + RESERVED_DESCRIPTORS, 10_000),
        ((1024, resource.RLIM_INFINITY), 20_000 + RESERVED_DESCRIPTORS, 10_000),
        ((1024, 4096), 4096, 4096 - RESERVED_DESCRIPTORS),
        ((65_536, 65_536), 65_536, 10_000),
    ],
)
def test_the_limit_is_raised_as_far_as_needed_and_allowed(
    monkeypatch: pytest.MonkeyPatch, before: tuple[int, int], soft: int, enough_for: int
) -> None:
    limits = [before]
    monkeypatch.setattr(resource, "getrlimit", lambda _: limits[-1])
    monkeypatch.setattr(resource, "setrlimit", lambda _, limit: limits.append(limit))
    assert allow_connections(10_000) == enough_for
    assert limits[-1] == (soft, before[1])
