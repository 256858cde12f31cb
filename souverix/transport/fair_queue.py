"""Lets the streams that share one link take turns, so that a stream with much to send does not delay the others."""

from __future__ import annotations

from collections import OrderedDict, deque
from collections.abc import Iterator
from typing import Generic, Protocol, TypeVar


class Multiplexed(Protocol):
    """A frame of one of the streams."""

    @property
    def node(self) -> int:
        """The index of its stream."""
        ...

    def ByteSize(self) -> int:  # noqa: N802 protobuf's name
        """Its size."""
        ...


Frame = TypeVar("Frame", bound=Multiplexed)


class FairQueue(Generic[Frame]):
    """Waiting frames. Those of one stream keep their order. Its owner bounds their number."""

    def __init__(self) -> None:
        self._streams: OrderedDict[int, deque[Frame]] = OrderedDict()
        self._count = 0

    def __len__(self) -> int:
        return self._count

    def __contains__(self, index: int) -> bool:
        return index in self._streams

    def put(self, frame: Frame) -> None:
        """Queues a frame."""
        self._streams.setdefault(frame.node, deque()).append(frame)
        self._count += 1

    def drop(self, index: int) -> None:
        """Drops the frames of one stream."""
        self._count -= len(self._streams.pop(index, ()))

    def take(self, max_frames: int, max_bytes: int) -> Iterator[Frame]:
        """Removes and yields frames, one of each stream in turn. Only a single frame may exceed `max_bytes`."""
        size_bytes = 0
        for count in range(min(max_frames, self._count)):
            index, frames = next(iter(self._streams.items()))
            size_bytes += frames[0].ByteSize()
            if count and size_bytes > max_bytes:
                return
            frame = frames.popleft()
            self._count -= 1
            if frames:
                self._streams.move_to_end(index)
            else:
                del self._streams[index]
            yield frame
