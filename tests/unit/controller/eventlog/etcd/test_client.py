import pytest

from controller.eventlog.etcd.client import prefix_end


@pytest.mark.parametrize(
    ("prefix", "end"), [(b"a", b"b"), (b"/log/", b"/log0"), (b"a\xff\xff", b"b"), (b"\xff", b"\0"), (b"", b"\0")]
)
def test_prefix_range_ends_at_the_first_key_without_the_prefix(prefix: bytes, end: bytes) -> None:
    assert prefix_end(prefix) == end
