import pytest

from federation.errors import PeerError
from federation.sync.credit import MAX_CREDIT_BYTES, FlowControl
from federation.sync.handshake import CREDIT_BYTES


def test_nothing_is_sent_before_the_peer_grants_credit() -> None:
    assert not FlowControl().can_send


def test_last_frame_may_overdraw_and_the_next_waits_for_credit() -> None:
    credit = FlowControl()
    credit.set_initial(100)
    credit.record_sent(150)
    assert (credit.can_send, credit.in_flight_bytes) == (False, 150)
    credit.replenish(150)
    assert (credit.can_send, credit.in_flight_bytes) == (True, 0)


def test_excessive_credit_is_capped() -> None:
    credit = FlowControl()
    credit.set_initial(1 << 62)
    credit.replenish(1 << 62)
    credit.record_sent(MAX_CREDIT_BYTES)
    assert not credit.can_send


def test_credit_for_unsent_data_leaves_nothing_in_flight() -> None:
    credit = FlowControl()
    credit.set_initial(10)
    credit.replenish(50)
    assert credit.in_flight_bytes == 0


def test_peer_stays_over_its_grant_until_credit_is_returned() -> None:
    credit = FlowControl()
    credit.record_received(CREDIT_BYTES + 1)
    with pytest.raises(PeerError, match="credit"):
        credit.record_received(1)
    credit.grant(CREDIT_BYTES + 1)
    credit.record_received(1)
