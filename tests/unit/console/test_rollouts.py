"""How many nodes may still begin where a stop has not arrived."""

from __future__ import annotations

from souverix.console.pages.rollouts import free_slots_of_unreachable
from souverix.v1.rollout_pb2 import RolloutDomain, RolloutTokens


def domain(name: str, parent: str, granted: int, used: int, *, unreachable: bool) -> RolloutDomain:
    return RolloutDomain(
        domain=name,
        parent=parent,
        granted=RolloutTokens(unavailable=granted),
        used=RolloutTokens(unavailable=used),
        unreachable=unreachable,
    )


def test_free_slots_of_unreachable_domains_count_once() -> None:
    domains = [
        domain("global", "", 10, 5, unreachable=False),
        domain("region", "global", 6, 2, unreachable=True),
        domain("zone", "region", 3, 1, unreachable=True),
        domain("near", "global", 2, 0, unreachable=False),
    ]
    assert free_slots_of_unreachable(domains) == 4
