"""A pack is the payload that brings one feed of a recipient up to date (docs/design/sync-protocol.md)."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from itertools import chain
from typing import IO, Final, NamedTuple

import zstandard
from google.protobuf.message import DecodeError, Message

from controller.features.advisories.feeds.archives import BadFile
from controller.features.advisories.feeds.states import covers, merge
from controller.features.advisories.feeds.store import FeedStore, Transaction
from controller.features.advisories.osv.ecosystems import ECOSYSTEMS
from controller.features.advisories.osv.records import (
    MAX_ADVISORY_BYTES,
    BadAdvisory,
    read_advisory,
)
from souverix.internal.v1.feeds_pb2 import FeedPackHeader, PackedAdvisory

#: A record, with its origin and number.
MAX_MESSAGE_BYTES: Final = MAX_ADVISORY_BYTES + 1024

_LENGTH_BYTES: Final = 4


class Merged(NamedTuple):
    """The outcome of a merge."""

    ecosystem: str
    #: Whether the store had the imports that the pack leaves out.
    has_base: bool
    #: Ids of the advisories that are new or newer.
    changed: frozenset[str]


def write_pack(store: FeedStore, ecosystem: str, base: Mapping[str, int], file: IO[bytes]) -> None:
    """Writes what a feed has beyond some imports. Blocks. Raises `OSError`, `sqlite3.Error`."""
    compressor = zstandard.ZstdCompressor(write_checksum=True)
    with store.snapshot() as view, compressor.stream_writer(file, closefd=False) as writer:
        header = FeedPackHeader(base=base, state=view.state(ecosystem))
        for message in chain[Message]([header], view.beyond(ecosystem, base)):
            data = message.SerializeToString(deterministic=True)
            writer.write(len(data).to_bytes(_LENGTH_BYTES, "big") + data)
        writer.write(bytes(_LENGTH_BYTES))


def merge_pack(store: FeedStore, file: IO[bytes]) -> Merged:
    """Merges a pack, all or nothing. Blocks. Raises `BadFile`, `OSError`, `sqlite3.Error`."""
    messages = _messages(file)
    try:
        header = FeedPackHeader.FromString(next(messages, b""))
        if (ecosystem := header.state.ecosystem) not in ECOSYSTEMS:
            return Merged(ecosystem, True, frozenset())  # The sender is of a later release.
        with store.changing() as change:
            for data in messages:
                try:
                    _merge_advisory(change, ecosystem, PackedAdvisory.FromString(data))
                except BadAdvisory:
                    if header.state.HasField("archive"):
                        header.state.archive.unreadable_count += 1
            # Without the base, the advisories are still true. But the feed is not as fresh as the sender's.
            if has_base := covers(change.state(ecosystem).imports, header.base):
                merge(change.state(ecosystem), header.state)
    except (zstandard.ZstdError, DecodeError, OverflowError) as error:
        raise BadFile(f"a pack of advisories is damaged: {error}") from error
    return Merged(ecosystem, has_base, frozenset(change.changed))


def _merge_advisory(change: Transaction, ecosystem: str, packed: PackedAdvisory) -> None:
    advisory = read_advisory(packed.content)
    held_ms = change.modified_ms(advisory.id).get(ecosystem, -1)
    # The content decides a tie, so that replicas agree.
    if advisory.modified_ms > held_ms or (
        advisory.modified_ms == held_ms and packed.content > change.content(ecosystem, advisory.id)
    ):
        change.put(ecosystem, advisory, packed, held_ms < 0)


def _messages(file: IO[bytes]) -> Iterator[bytes]:
    reader = zstandard.ZstdDecompressor().stream_reader(file, closefd=False)

    def read(size_bytes: int) -> bytes:
        if size_bytes > MAX_MESSAGE_BYTES or len(data := reader.read(size_bytes)) < size_bytes:
            raise DecodeError("a message is incomplete or too large")
        return data

    while size_bytes := int.from_bytes(read(_LENGTH_BYTES), "big"):
        yield read(size_bytes)
    if reader.read(1):  # The checksum is verified at the end.
        raise DecodeError("bytes follow its end")
