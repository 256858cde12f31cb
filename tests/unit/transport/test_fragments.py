"""Fragmented messages are reassembled, resume after a disconnect, and use bounded memory."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from souverix.transport.fragments import Fragment, Fragmenter, FragmentError, Reassembler


@given(
    st.binary(min_size=1, max_size=300), st.lists(st.tuples(st.integers(1, 40), st.booleans()), min_size=1, max_size=20)
)
def test_each_byte_arrives_once_after_a_disconnect_at_any_offset(message: bytes, steps: list[tuple[int, bool]]) -> None:
    sender, receiver = Fragmenter(message), Reassembler(300, 1, 300)
    arrived_bytes, whole = 0, None
    for size, is_cut in [*steps, (300, False)]:
        fragment = sender.next_fragment(size)
        if is_cut:
            sender = Fragmenter(message)
            sender.resume(receiver.received_sizes)
            continue
        arrived_bytes += len(fragment.data)
        if whole := receiver.add(fragment):
            break
    assert (whole, arrived_bytes, receiver.received_sizes) == (message, len(message), {})


def test_fragments_can_be_interleaved_and_duplicated() -> None:
    one, other, receiver = Fragmenter(b"abcd"), Fragmenter(b"wxyz"), Reassembler(4, 2, 8)
    first = one.next_fragment(2)
    assert [receiver.add(fragment) for fragment in (first, other.next_fragment(2), first)] == [None] * 3
    assert [receiver.add(one.next_fragment(2)), receiver.add(other.next_fragment(2))] == [b"abcd", b"wxyz"]


@pytest.mark.parametrize(("max_messages", "max_bytes"), [(2, 100), (100, 10)])
def test_the_message_that_waited_longest_is_dropped(max_messages: int, max_bytes: int) -> None:
    receiver = Reassembler(10, max_messages, max_bytes)
    senders = [Fragmenter(bytes([n]) * 10) for n in range(3)]
    for sender in senders:
        receiver.add(sender.next_fragment(4))
    assert receiver.received_sizes == {senders[1].digest: 4, senders[2].digest: 4}


@pytest.mark.parametrize(
    ("change", "error"),
    [
        ({"total_bytes": 11}, "too large"),
        ({"offset": 3, "data": b"d"}, "starts at offset 3"),
        ({"data": b"cde"}, "malformed"),
        ({"data": b""}, "malformed"),
        ({"data": b"cx"}, "digest"),
    ],
)
def test_a_bad_fragment_drops_its_message(change: dict[str, object], error: str) -> None:
    sender, receiver = Fragmenter(b"abcd"), Reassembler(10, 1, 10)
    receiver.add(sender.next_fragment(2))
    with pytest.raises(FragmentError, match=error):
        receiver.add(Fragment(**{**sender.next_fragment(2)._asdict(), **change}))
    assert receiver.received_sizes == {}
