from __future__ import annotations

import pytest

from federation.errors import PeerError
from federation.sync.credit import MAX_CREDIT_BYTES, FlowControl
from federation.sync.handshake import CREDIT_BYTES


def test_nothing_may_be_sent_before_the_peer_granted_anything() -> None:
    assert not FlowControl().may_send


def test_last_frame_may_overdraw_and_the_next_waits_for_what_comes_back() -> None:
    credit = FlowControl()
    credit.opened(100)
    credit.sent(150)
    assert (credit.may_send, credit.in_flight_bytes) == (False, 150)
    credit.replenished(150)
    assert (credit.may_send, credit.in_flight_bytes) == (True, 0)


def test_credit_without_measure_counts_up_to_the_bound() -> None:
    credit = FlowControl()
    credit.opened(1 << 62)
    credit.replenished(1 << 62)
    credit.sent(MAX_CREDIT_BYTES)
    assert not credit.may_send


def test_credit_for_what_was_never_sent_leaves_nothing_under_way() -> None:
    credit = FlowControl()
    credit.opened(10)
    credit.replenished(50)
    assert credit.in_flight_bytes == 0


def test_peer_beyond_its_grant_is_told_so_until_credit_is_given_back() -> None:
    credit = FlowControl()
    credit.received(CREDIT_BYTES + 1)
    with pytest.raises(PeerError, match="credit"):
        credit.received(1)
    credit.granted(CREDIT_BYTES + 1)
    credit.received(1)
