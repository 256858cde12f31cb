"""A node watch notices every change of reachability, even across a reconnect."""

from unittest import mock

import pytest

from controller.features.nodes.watched_reachability import WatchedReachability
from federation.errors import InvalidField

DOMAINS = ["north", "south"]


def unreachable(*domains: str, unacknowledged: tuple[str, ...] = ()) -> mock.Mock:
    return mock.Mock(
        unreachable_domains=lambda _: dict.fromkeys(domains, 0), unacknowledged_domains=lambda _: unacknowledged
    )


def test_an_outage_between_two_polls_is_noticed_if_a_node_was_sent_during_it() -> None:
    reachability = WatchedReachability(DOMAINS, unreachable())
    reachability.observe(["north"], unreachable("north"))
    reachability.observe(DOMAINS, unreachable())

    assert reachability.take_changed() == ["north"]
    assert reachability.take_changed() == []


def test_a_reconnect_and_the_acknowledgement_of_limits_are_separate_changes() -> None:
    reachability = WatchedReachability(DOMAINS, unreachable("north"))
    reachability.observe(DOMAINS, unreachable(unacknowledged=("north",)))
    assert reachability.take_changed() == ["north"]
    assert reachability.take_changed() == []
    assert reachability.may_be_last_known("north")

    reachability.observe(DOMAINS, unreachable())
    assert reachability.take_changed() == ["north"]


def test_a_token_includes_a_reconnected_domain_until_all_its_nodes_are_sent() -> None:
    reachability = WatchedReachability(DOMAINS, unreachable("north"))
    reachability.observe(DOMAINS, unreachable())

    for expected in (["north"], []):
        reachability.take_changed()
        resumed = WatchedReachability(DOMAINS, unreachable())
        assert resumed.resume(reachability.extend_token("token")) == "token"
        assert list(filter(resumed.may_be_last_known, DOMAINS)) == expected


@pytest.mark.parametrize("token", ["~1", "token~", "token~-1", "token~" + "f" * 257])
def test_a_malformed_token_is_rejected(token: str) -> None:
    with pytest.raises(InvalidField, match="not issued"):
        WatchedReachability(DOMAINS, unreachable()).resume(token)
