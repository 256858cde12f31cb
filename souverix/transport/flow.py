"""Flow control and fragmentation for one stream. Each end of a node link or relay link has a `Flow`.

Frames are protobuf messages with a `kind` oneof that includes `fragment` and `receipt`, plus the fields `position` and
`last_fragment` (docs/design/node-protocol.md).

Invariant: only a frame's bulk content, which is the same on every stream, is fragmented. The rest of the frame travels
with the last fragment. A new stream can therefore resume an interrupted transfer, and fences, proofs and signatures are
checked when the frame takes effect, as for any other frame. The design is specific to Souverix.

For example, a link fails after 64 KiB of a command's 200 KiB action have arrived. In the next handshake, the receiver
announces the action's digest and the 64 KiB that it has. The sender resumes at that offset, and attaches the last
fragment to a command frame with the current fence.
"""

from collections.abc import Iterable
from typing import Any

from google.protobuf.message import DecodeError

from souverix.transport.fragments import Fragment, Fragmenter, FragmentError, Reassembler
from souverix.transport.path import MAX_SILENCE_S, PathEstimate, SendWindow

#: The bulk content fields, for frame kinds whose other fields change when the frame is resent.
BULK_FIELDS = {"command": ("action",), "attestation": ("registers", "boot_log")}

#: The frame kind whose bulk content is its last report, so that a replay can resume an interrupted live report.
REPLAY_KIND = "replay_chunk"

#: Preferred minimum fragment size, unless the window is very small. Each fragment has about 400 bytes of overhead for
#: headers, a proof or signature, and receipts on up to two links.
EFFICIENT_FRAGMENT_BYTES = 4 * 1024

#: Maximum fragment size. If a fast path drops to 32 kbit/s, a fragment delays a heartbeat by a tolerable two seconds.
FRAGMENT_LIMIT_BYTES = 8 * 1024

#: How far a frame may exceed the fragment size and still be sent unfragmented.
SLACK_BYTES = 1024

#: Unfragmented frames request a receipt once this fraction of the fragment size was sent within this time, so an idle
#: link needs no receipts.
RECEIPT_FRACTION, BURST_S = 0.75, 1.0

#: Maximum number of partial messages that a receiver announces in a handshake. The most recent are announced.
MAX_RESUMABLE = 4

#: Number of additional messages that the receiver can buffer without evicting an announced message. After sending more
#: than this, the sender stops resuming.
MAX_EXTRA_MESSAGES = 2


def new_reassembler(max_frame_bytes: int) -> Reassembler:
    """Creates a reassembler that retains one peer's fragments across streams."""
    max_messages = MAX_RESUMABLE + MAX_EXTRA_MESSAGES
    return Reassembler(max_frame_bytes, max_messages, max_messages * max_frame_bytes)


def build_resumption(reassembler: Reassembler) -> dict[str, Any]:
    """Returns the fields of the `Resumption` message that announces the partially received messages."""
    newest_entries = list(reassembler.received_sizes.items())[-MAX_RESUMABLE:]
    return {"held": [{"digest": digest, "size_bytes": size} for digest, size in newest_entries]}


class Flow[Out: Any, In: Any]:
    """One end of a stream that sends frames of `frame_type`. Frames pass through unchanged until `start` is called.

    Callers may send small, urgent frames directly, bypassing flow control.
    """

    __slots__ = (
        "_burst_bytes",
        "_burst_start_s",
        "_final_frame",
        "_fragmenter",
        "_frame_type",
        "_new_message_count",
        "_receipt",
        "_resume_offsets",
        "_window",
        "last_progress_s",
        "path",
        "reassembler",
    )

    def __init__(self, frame_type: type[Out], path: PathEstimate, reassembler: Reassembler) -> None:
        self.path = path
        self.reassembler = reassembler
        #: The arrival time of the last fragment or new receipt.
        self.last_progress_s = float("-inf")
        self._frame_type = frame_type
        self._window: SendWindow | None = None
        self._resume_offsets: dict[bytes, int] = {}
        self._new_message_count = 0
        self._fragmenter: Fragmenter | None = None
        self._final_frame: Out | None = None
        #: Bytes sent in the current burst for which no receipt has been requested yet.
        self._burst_bytes, self._burst_start_s = 0, float("-inf")
        self._receipt = 0

    def start(self, held: Iterable[Any]) -> None:
        """Enables flow control after the handshake. `held` lists the partial messages in the peer's `Resumption`."""
        self._window = SendWindow(self.path)
        self._resume_offsets = {entry.digest: entry.size_bytes for entry in list(held)[:MAX_RESUMABLE]}

    @property
    def is_sending(self) -> bool:
        """Whether a fragmented frame is still being sent."""
        return self._fragmenter is not None

    @property
    def has_capacity(self) -> bool:
        """Whether `send` may be called."""
        return self._window is None or (self._fragmenter is None and self._window.has_capacity)

    @property
    def fragment_bytes(self) -> int:
        """The target size for a fragment or a batch of small frames."""
        min_bytes = min(EFFICIENT_FRAGMENT_BYTES, self.path.window_bytes * 2 // 3)
        return min(max(self.path.fragment_bytes, min_bytes), FRAGMENT_LIMIT_BYTES)

    def silence_limit_s(self, floor_s: float) -> float:
        """Returns the stream's idle timeout. `floor_s` is the timeout on a fast path.

        The path's own timeout is added to `floor_s`, because the heartbeat interval already uses most of the floor.
        """
        return max(floor_s, min(floor_s + self.path.silence_limit_s(0.0), MAX_SILENCE_S))

    def record_round_trip(self, elapsed_s: float, now_s: float) -> None:
        """Records a heartbeat's round-trip time, unless data is in flight. In that case receipts measure the path."""
        if self._window is None or not self._window.in_flight_bytes:
            self.path.record_round_trip(elapsed_s, now_s)

    def send(self, frame: Out, now_s: float) -> Out:
        """Returns the frame itself or its first fragment, to be sent now. `next_frame` returns later fragments."""
        if self._window is None:
            return frame
        size_bytes = frame.ByteSize()
        if size_bytes <= self.fragment_bytes + SLACK_BYTES:
            if now_s - self._burst_start_s > BURST_S:
                self._burst_bytes, self._burst_start_s = 0, now_s
            self._burst_bytes += size_bytes
            if self._burst_bytes >= RECEIPT_FRACTION * self.fragment_bytes:
                self._request_receipt(frame, self._window, now_s)
            return frame
        self._final_frame, content = _split_bulk(frame)
        fragmenter = self._fragmenter = Fragmenter(content)
        self._new_message_count += fragmenter.digest not in self._resume_offsets
        fragmenter.resume(self._resume_offsets)
        self._resume_offsets.pop(fragmenter.digest, None)
        if self._new_message_count > MAX_EXTRA_MESSAGES:
            self._resume_offsets.clear()
        return self._next_fragment(fragmenter, self._window, now_s)

    def next_frame(self, now_s: float) -> Out | None:
        """Returns a pending receipt, or the next fragment if the window allows it, or None."""
        if self._receipt:
            receipt: Out = self._frame_type(receipt=self._receipt)
            self._receipt = 0
            return receipt
        if self._fragmenter is None or self._window is None or not self._window.has_capacity:
            return None
        return self._next_fragment(self._fragmenter, self._window, now_s)

    def receive(self, frame: In, now_s: float) -> In | None:
        """Processes an authenticated frame. Returns the reassembled frame, or None for a receipt or a fragment.

        Raises `FragmentError`, after which the stream must be closed.
        """
        self._receipt = frame.position or self._receipt
        kind = frame.WhichOneof("kind")
        if kind == "receipt":
            if self._window is not None and (before_bytes := self._window.in_flight_bytes):
                self._window.record_ack(frame.receipt, now_s)
                if self._window.in_flight_bytes < before_bytes:
                    self.last_progress_s = now_s
            return None
        if kind == "fragment":
            self._add(frame.fragment, now_s, is_last=False)
            return None
        if kind and frame.HasField("last_fragment"):
            content = self._add(frame.last_fragment, now_s, is_last=True)
            _merge_bulk(frame, kind, content)
        return frame

    def _add(self, fragment_message: Any, now_s: float, *, is_last: bool) -> bytes:
        """Adds a received fragment. Returns the reassembled content after the last fragment, and b"" otherwise."""
        fragment = Fragment(
            fragment_message.digest, fragment_message.total_bytes, fragment_message.offset, fragment_message.data
        )
        if is_last != (fragment.offset + len(fragment.data) == fragment.total_bytes):
            raise FragmentError("invalid fragment: a frame must accompany the last fragment and no other fragment")
        # A single-fragment message is not progress, because a relay could attach one to any unsigned frame.
        if fragment.offset or not is_last:
            self.last_progress_s = now_s
        return self.reassembler.add(fragment) or b""

    def _next_fragment(self, fragmenter: Fragmenter, window: SendWindow, now_s: float) -> Out:
        """Returns the frame for the next fragment. The last fragment is attached to the original frame."""
        fields = fragmenter.next_fragment(self.fragment_bytes)._asdict()
        frame: Out = self._frame_type(fragment=fields)
        if self._final_frame is not None and not fragmenter.remaining_bytes:
            self._final_frame.last_fragment.CopyFrom(frame.fragment)
            frame, self._final_frame, self._fragmenter = self._final_frame, None, None
        self._burst_bytes += frame.ByteSize()
        self._request_receipt(frame, window, now_s)
        return frame

    def _request_receipt(self, frame: Out, window: SendWindow, now_s: float) -> None:
        """Requests a receipt that covers this frame and all earlier frames."""
        window.record_sent(self._burst_bytes, now_s)
        frame.position, self._burst_bytes = window.sent_bytes, 0


def _split_bulk[Out: Any](frame: Out) -> tuple[Out, bytes]:
    """Returns a copy of the frame without its bulk content, and the serialised bulk content."""
    kind = frame.WhichOneof("kind")
    final_frame = type(frame)()
    final_frame.CopyFrom(frame)
    remainder, bulk = getattr(final_frame, kind), getattr(frame, kind)
    if kind == REPLAY_KIND:
        return final_frame, remainder.reports.pop()
    field_names = BULK_FIELDS.get(kind)
    if field_names and (
        fields := {field.name: value for field, value in bulk.ListFields() if field.name in field_names}
    ):
        bulk = type(bulk)(**fields)
        for name in fields:
            remainder.ClearField(name)
    else:
        remainder.Clear()
    return final_frame, bulk.SerializeToString(deterministic=True)


def _merge_bulk(frame: Any, kind: str, content: bytes) -> None:
    """Merges the reassembled bulk content back into a frame."""
    body = getattr(frame, kind)
    try:
        if kind == REPLAY_KIND:
            body.reports.append(content)
        else:
            body.MergeFromString(content)
    except DecodeError as error:
        raise FragmentError(f"the reassembled fragments are not a valid {kind}") from error
