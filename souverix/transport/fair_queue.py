"""Round-robin scheduling for streams that share a link, so that a busy stream cannot starve the others."""

from collections import OrderedDict, deque
from collections.abc import Iterator
from typing import Protocol


class MultiplexedFrame(Protocol):
    """A frame that belongs to one of the multiplexed streams."""

    @property
    def node(self) -> int:
        """The index of the frame's stream."""
        ...

    def ByteSize(self) -> int:  # noqa: N802 protobuf's name
        """Returns the frame's serialized size."""
        ...


class FairQueue[Frame: MultiplexedFrame]:
    """A frame queue that preserves the order within each stream. The caller must limit its length."""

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
        """Dequeues frames round-robin, up to the limits. The first frame is yielded even if it exceeds `max_bytes`."""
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
