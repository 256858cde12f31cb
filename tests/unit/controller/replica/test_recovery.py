"""Tests when a restarted controller considers its own events recovered."""

from controller.replica.recovery import PARENT_TIMEOUT_S, StreamRecovery


def test_recovery_completes_once_the_parent_has_returned_lost_events() -> None:
    given_back: list[bool | None] = [None]
    now_s = [0.0]
    past = StreamRecovery(lambda: given_back[0], lambda: now_s[0])
    assert not past.is_complete()
    given_back[0], now_s[0] = False, 10 * PARENT_TIMEOUT_S
    assert not past.is_complete()
    given_back[0] = True
    assert past.is_complete()
    given_back[0] = None
    assert past.is_complete()


def test_recovery_does_not_wait_for_an_unreachable_parent() -> None:
    now_s = [5.0]
    past = StreamRecovery(lambda: None, lambda: now_s[0])
    assert not past.is_complete()
    now_s[0] += PARENT_TIMEOUT_S
    assert past.is_complete()
