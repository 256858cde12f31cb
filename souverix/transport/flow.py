"""Paces the frames of one stream, and sends large ones in fragments. Both ends of a node link or relay link have one.

Frames are protobuf messages with the oneof `kind`, the kinds `fragment` and `receipt`, and the fields `position` and
`last_fragment` (docs/design/node-protocol.md).

Only the bulk of a frame is fragmented. The frame itself follows with the last fragment, and has all that differs from
stream to stream. So the next stream can continue where a cut has left off, and fences, seals and signatures are
checked when the frame takes effect, as for any other.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, Generic, TypeVar

from google.protobuf.message import DecodeError

from souverix.transport.fragments import Fragment, Fragmenter, FragmentError, Reassembler
from souverix.transport.path import MAX_SILENCE_S, PathEstimate, SendWindow

Out = TypeVar("Out", bound=Any)
In = TypeVar("In", bound=Any)

#: The fields that hold the bulk, for kinds of frames whose other fields change when they are sent again.
BULK_FIELDS = {"command": ("action",), "attestation": ("registers", "boot_log")}

#: The kind of frame whose bulk is its last report. A report that was cut off on a live link is continued in a replay.
REPLAY_KIND = "replay_chunk"

#: Size below which fragments shrink only if the window is nearly as small. Each has a seal or a signature, and receipts
#: on up to two links: about 400 bytes with the headers.
EFFICIENT_BYTES = 4 * 1024

#: Largest fragment. If a fast path drops to 32 kbit/s, it takes two seconds: less than a heartbeat may be late.
LARGEST_BYTES = 8 * 1024

#: By how much a frame may exceed the size of a fragment, and still be sent whole.
SLACK_BYTES = 1024

#: Whole frames ask for a receipt when this share of a fragment was sent within this time. So a quiet link has none.
RECEIPT_SHARE, BURST_S = 0.75, 1.0

#: Contents that a receiver names in a handshake: those that were cut off last.
MAX_HELD = 4

#: Other contents that it keeps without dropping one of these. After as many, the sender relies on none of them.
MAX_OTHERS = 2


def new_reassembler(max_frame_bytes: int) -> Reassembler:
    """Returns what keeps the fragments of one peer from stream to stream."""
    contents = MAX_HELD + MAX_OTHERS
    return Reassembler(max_frame_bytes, contents, contents * max_frame_bytes)


def resumption_of(reassembler: Reassembler) -> dict[str, Any]:
    """Returns the fields of the `Resumption` that tells a peer what is held."""
    newest = list(reassembler.held.items())[-MAX_HELD:]
    return {"held": [{"digest": digest, "size_bytes": size} for digest, size in newest]}


class Flow(Generic[Out, In]):
    """One end of a stream. It sends frames of `frame_type`. Until `start` is called, they pass as they are.

    Small, urgent frames may go past it.
    """

    __slots__ = (
        "_closing",
        "_fragmenter",
        "_frame_type",
        "_held",
        "_others",
        "_receipt",
        "_unmarked_bytes",
        "_unmarked_since_s",
        "_window",
        "moved_s",
        "path",
        "reassembler",
    )

    def __init__(
        self,
        frame_type: type[Out],
        path: PathEstimate,
        reassembler: Reassembler,
    ) -> None:
        self.path = path
        self.reassembler = reassembler
        #: When a part of a large frame, or a new receipt, arrived last.
        self.moved_s = float("-inf")
        self._frame_type = frame_type
        self._window: SendWindow | None = None
        self._held: dict[bytes, int] = {}
        self._others = 0
        self._fragmenter: Fragmenter | None = None
        self._closing: Out | None = None
        #: The bytes of this burst for which no receipt was asked yet.
        self._unmarked_bytes, self._unmarked_since_s = 0, float("-inf")
        self._receipt = 0

    def start(self, held: Iterable[Any]) -> None:
        """Starts pacing, after the handshake. `held` is from the peer's `Resumption`."""
        self._window = SendWindow(self.path)
        self._held = {each.digest: each.size_bytes for each in list(held)[:MAX_HELD]}

    @property
    def is_sending(self) -> bool:
        """Whether fragments of a frame are still to be sent."""
        return self._fragmenter is not None

    @property
    def has_room(self) -> bool:
        """Whether `send` may be called."""
        return self._window is None or (self._fragmenter is None and self._window.has_room)

    @property
    def fragment_bytes(self) -> int:
        """The size for a fragment, or for a batch of small things."""
        least_bytes = min(EFFICIENT_BYTES, self.path.window_bytes * 2 // 3)
        return min(max(self.path.fragment_bytes, least_bytes), LARGEST_BYTES)

    def silence_limit_s(self, floor_s: float) -> float:
        """Returns how long the stream may be silent. `floor_s` is the limit on a fast path.

        What the path needs is added, because most of the floor is the pause between two heartbeats.
        """
        return max(floor_s, min(floor_s + self.path.silence_limit_s(0.0), MAX_SILENCE_S))

    def note_round_trip(self, took_s: float, now_s: float) -> None:
        """Records the round trip of a heartbeat, unless it has waited behind our own bytes. Receipts measure those."""
        if self._window is None or not self._window.in_flight_bytes:
            self.path.note_round_trip(took_s, now_s)

    def send(self, frame: Out, now_s: float) -> Out:
        """Returns what is sent for a frame now: itself, or its first fragment. `next_frame` returns the others."""
        if self._window is None:
            return frame
        size_bytes = frame.ByteSize()
        if size_bytes <= self.fragment_bytes + SLACK_BYTES:
            if now_s - self._unmarked_since_s > BURST_S:
                self._unmarked_bytes, self._unmarked_since_s = 0, now_s
            self._unmarked_bytes += size_bytes
            if self._unmarked_bytes >= RECEIPT_SHARE * self.fragment_bytes:
                self._mark(frame, self._window, now_s)
            return frame
        self._closing, content = _split(frame)
        fragmenter = self._fragmenter = Fragmenter(content)
        self._others += fragmenter.digest not in self._held
        fragmenter.resume(self._held)
        self._held.pop(fragmenter.digest, None)
        if self._others > MAX_OTHERS:
            self._held.clear()
        return self._next_fragment(fragmenter, self._window, now_s)

    def next_frame(self, now_s: float) -> Out | None:
        """Returns a receipt that is due, or the next fragment if the window has room for it; otherwise None."""
        if self._receipt:
            receipt: Out = self._frame_type(receipt=self._receipt)
            self._receipt = 0
            return receipt
        if self._fragmenter is None or self._window is None or not self._window.has_room:
            return None
        return self._next_fragment(self._fragmenter, self._window, now_s)

    def receive(self, frame: In, now_s: float) -> In | None:
        """Returns an authenticated frame with all its content; None for a receipt or a fragment.

        Raises `FragmentError`. The stream must then be ended.
        """
        self._receipt = frame.position or self._receipt
        kind = frame.WhichOneof("kind")
        if kind == "receipt":
            if self._window is not None and (before_bytes := self._window.in_flight_bytes):
                self._window.acknowledged(frame.receipt, now_s)
                if self._window.in_flight_bytes < before_bytes:
                    self.moved_s = now_s
            return None
        if kind == "fragment":
            self._add(frame.fragment, now_s, is_last=False)
            return None
        if kind and frame.HasField("last_fragment"):
            content = self._add(frame.last_fragment, now_s, is_last=True)
            _join(frame, kind, content)
        return frame

    def _add(self, part: Any, now_s: float, *, is_last: bool) -> bytes:
        fragment = Fragment(part.digest, part.total_bytes, part.offset, part.data)
        if is_last != (fragment.offset + len(fragment.data) == fragment.total_bytes):
            raise FragmentError("a frame must come with its last fragment, and with no other")
        # A relay can add an only fragment to any unsigned frame.
        if fragment.offset or not is_last:
            self.moved_s = now_s
        return self.reassembler.add(fragment) or b""

    def _next_fragment(self, fragmenter: Fragmenter, window: SendWindow, now_s: float) -> Out:
        fields = fragmenter.take(self.fragment_bytes)._asdict()
        frame: Out = self._frame_type(fragment=fields)
        if self._closing is not None and not fragmenter.remaining_bytes:
            self._closing.last_fragment.CopyFrom(frame.fragment)
            frame, self._closing, self._fragmenter = self._closing, None, None
        self._unmarked_bytes += frame.ByteSize()
        self._mark(frame, window, now_s)
        return frame

    def _mark(self, frame: Out, window: SendWindow, now_s: float) -> None:
        """Asks for a receipt for this frame and all before it."""
        window.sent(self._unmarked_bytes, now_s)
        frame.position, self._unmarked_bytes = window.sent_bytes, 0


def _split(frame: Out) -> tuple[Out, bytes]:
    """Returns a copy of a frame without its bulk, and the serialised bulk."""
    kind = frame.WhichOneof("kind")
    closing = type(frame)()
    closing.CopyFrom(frame)
    rest, bulk = getattr(closing, kind), getattr(frame, kind)
    if kind == REPLAY_KIND:
        return closing, rest.reports.pop()
    names = BULK_FIELDS.get(kind)
    if names and (fields := {e.name: value for e, value in bulk.ListFields() if e.name in names}):
        bulk = type(bulk)(**fields)
        for name in fields:
            rest.ClearField(name)
    else:
        rest.Clear()
    return closing, bulk.SerializeToString(deterministic=True)


def _join(frame: Any, kind: str, content: bytes) -> None:
    """Puts the bulk back into a frame."""
    body = getattr(frame, kind)
    try:
        if kind == REPLAY_KIND:
            body.reports.append(content)
        else:
            body.MergeFromString(content)
    except DecodeError as error:
        raise FragmentError(f"the fragments are no {kind}") from error
