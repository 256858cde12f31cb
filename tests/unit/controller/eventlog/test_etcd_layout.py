import pytest
from hypothesis import given
from hypothesis import strategies as st

from controller.eventlog.errors import LogCorrupt, LogRequestRejected, LogUnavailable
from controller.eventlog.etcd.errors import AccessDenied, EtcdUnavailable
from controller.eventlog.etcd_layout import KeyLayout, as_log_errors

LAYOUT = KeyLayout("/souverix/global")


@given(st.integers(0, 2**62), st.integers(0, 2**62))
def test_keys_sort_in_offset_order(one: int, other: int) -> None:
    assert (one < other) == (LAYOUT.commit_key(one) < LAYOUT.commit_key(other))
    assert LAYOUT.parse_offset(LAYOUT.commit_key(one)) == one


def test_an_offset_has_16_hex_digits() -> None:
    assert LAYOUT.commit_key(255) == b"/souverix/global/log/00000000000000ff"


@pytest.mark.parametrize("name", [b"", b"1", b"00000000000000FF", b"-000000000000001", b"notes"])
def test_unexpected_key_among_commits_is_reported(name: bytes) -> None:
    with pytest.raises(LogCorrupt, match="unexpected etcd key"):
        LAYOUT.parse_offset(LAYOUT.commits_prefix + name)


def test_rejections_are_distinguished_from_outages() -> None:
    with pytest.raises(LogRequestRejected), as_log_errors():
        raise AccessDenied("no")
    with pytest.raises(LogUnavailable), as_log_errors():
        raise EtcdUnavailable("nobody there")
