"""Compares two logs at the start of a session: first a digest per domain, then a position per stream.

Positions are exchanged only for domains whose digests differ, so controllers that are in sync exchange little data even
with 10,000 streams. Audit streams are mostly replicated upstream only, so they are excluded from the digests and their
positions are always sent.

A child with few streams does not wait to learn which digests differ. Its hello carries its digests and all its
positions, so both sides can send events one round trip earlier.
"""

import hashlib
from collections.abc import Callable, Mapping, Sequence

from federation.events.codec import stream_to_message
from federation.events.identifiers import Lane, StreamId
from federation.rules.streams import StreamState
from souverix.internal.v1 import sync_pb2

#: Positions per frame. 1,000 positions of about 100 bytes stay far below gRPC's message limit.
POSITIONS_PER_FRAME = 1000

#: Maximum positions in a hello, which is neither compressed nor fragmented. They take about 3 KB, or 0.2 s at
#: 128 kbit/s. With many more, a slow link would lose more time than the round trip that they save.
MAX_HELLO_POSITIONS = 32


class LogComparison:
    """The local side of one session's log comparison."""

    def __init__(self, get_shared_streams: Callable[[], Mapping[StreamId, StreamState]]) -> None:
        self._get_shared_streams = get_shared_streams
        self._digests: dict[str, bytes] = {}
        #: The positions from which the digests were computed. The log may grow before the peer's digests arrive.
        self._positions: dict[StreamId, int] = {}
        self._matching_domains: set[str] = set()
        self._is_in_hello = False

    def add_to_hello(self, hello: sync_pb2.Hello) -> None:
        """Adds the digests and all positions to a child's hello if they are few. No pages then remain to be sent."""
        if len(self._get_shared_streams()) <= MAX_HELLO_POSITIONS:
            [digests], [positions] = self.digests(), self.positions()
            hello.digests.CopyFrom(digests)
            hello.positions.CopyFrom(positions)
            self._is_in_hello = True

    def digests(self) -> list[sync_pb2.HaveDigests]:
        """Computes the local digests and returns the pages to send. Must be called only once."""
        if self._is_in_hello:
            return []
        by_domain: dict[str, list[StreamId]] = {}
        shared_streams = self._get_shared_streams()
        for stream in shared_streams:
            if stream.lane is not Lane.AUDIT:
                by_domain.setdefault(stream.domain, []).append(stream)
        for domain, streams in by_domain.items():
            digest = hashlib.sha256()
            for stream in sorted(streams):
                stream_state = shared_streams[stream]
                self._positions[stream] = stream_state.received
                origin = stream.origin
                digest.update(
                    f"{origin.controller}/{origin.incarnation}/{int(stream.lane)}/{stream_state.received}/".encode()
                )
                digest.update(stream_state.chain_hash)
            self._digests[domain] = digest.digest()
        entries = [
            sync_pb2.DomainDigest(domain=domain, digest=digest) for domain, digest in sorted(self._digests.items())
        ]
        pages = _paginate(entries)
        return [sync_pb2.HaveDigests(digests=page, last=page is pages[-1]) for page in pages]

    def add_peer_digests(self, page: sync_pb2.HaveDigests) -> bool:
        """Adds a page of the peer's digests. Returns True after the last page."""
        self._matching_domains.update(
            entry.domain for entry in page.digests if self._digests.get(entry.domain) == entry.digest
        )
        return page.last

    def equal_positions(self) -> Mapping[StreamId, int]:
        """Returns the stream positions in the domains whose digests match on both sides."""
        return {
            stream: sequence for stream, sequence in self._positions.items() if stream.domain in self._matching_domains
        }

    def positions(self) -> list[sync_pb2.HavePositions]:
        """Returns the pages of local positions to send, for audit streams and the domains not known to match."""
        if self._is_in_hello:
            return []
        entries = [
            sync_pb2.StreamPosition(
                stream=stream_to_message(stream), sequence=stream_state.received, chain_hash=stream_state.chain_hash
            )
            for stream, stream_state in self._get_shared_streams().items()
            if stream.lane is Lane.AUDIT or stream.domain not in self._matching_domains
        ]
        pages = _paginate(entries)
        return [sync_pb2.HavePositions(positions=page, last=page is pages[-1]) for page in pages]


def _paginate[T](entries: Sequence[T]) -> list[Sequence[T]]:
    """Splits entries into pages. Always returns at least one page, to carry the `last` flag."""
    return [entries[i : i + POSITIONS_PER_FRAME] for i in range(0, len(entries), POSITIONS_PER_FRAME)] or [[]]
