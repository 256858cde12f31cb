import pytest

from tools.lab.waiting import eventually


def test_eventually_retries_until_all_assertions_hold_at_once() -> None:
    states = iter([(True, False), (False, True), (True, True)])

    def check() -> tuple[bool, bool]:
        first, second = next(states)
        assert first
        assert second
        return first, second

    assert eventually(check) == (True, True)


def test_eventually_reports_the_failed_assertion() -> None:
    def check() -> None:
        raise AssertionError("still version 1")

    with pytest.raises(AssertionError, match="still version 1\nnot within 0 s"):
        eventually(check, timeout_s=0)


def test_eventually_does_not_retry_other_errors() -> None:
    divisors = iter([0, 1])
    with pytest.raises(ZeroDivisionError):
        eventually(lambda: 1 / next(divisors))
