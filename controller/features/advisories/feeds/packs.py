"""Writes and merges packs: payloads with the advisories that a peer is missing from one feed.

See docs/design/sync-protocol.md for the format.
"""

from collections.abc import Iterator, Mapping
from itertools import chain
from typing import IO, Final, NamedTuple

import zstandard
from google.protobuf.message import DecodeError, Message

from controller.features.advisories.feeds.archives import InvalidFeedFile
from controller.features.advisories.feeds.states import covers, merge
from controller.features.advisories.feeds.store import FeedStore, FeedTransaction
from controller.features.advisories.osv.ecosystems import ECOSYSTEMS
from controller.features.advisories.osv.records import MAX_ADVISORY_BYTES, InvalidAdvisory, read_advisory
from souverix.internal.v1.feeds_pb2 import FeedPackHeader, PackedAdvisory

#: Maximum size of a record plus its origin and import number.
MAX_MESSAGE_BYTES: Final = MAX_ADVISORY_BYTES + 1024

_LENGTH_BYTES: Final = 4


class PackMergeResult(NamedTuple):
    """The outcome of a merge."""

    ecosystem: str
    #: Whether the store already had the imports that the pack omits.
    has_base: bool
    #: The IDs of new and updated advisories.
    changed: frozenset[str]


def write_pack(store: FeedStore, ecosystem: str, base: Mapping[str, int], file: IO[bytes]) -> None:
    """Writes a pack with the advisories imported since `base`. Blocks, and raises `OSError` or `sqlite3.Error`.

    Args:
        store: The store to read from.
        ecosystem: The feed to pack.
        base: The latest import number that the recipient has from each origin store. Empty for a full pack.
        file: Receives the compressed pack, and is left open.
    """
    compressor = zstandard.ZstdCompressor(write_checksum=True)
    with store.snapshot() as snapshot, compressor.stream_writer(file, closefd=False) as writer:
        header = FeedPackHeader(base=base, state=snapshot.state(ecosystem))
        for message in chain[Message]([header], snapshot.advisories_since(ecosystem, base)):
            data = message.SerializeToString(deterministic=True)
            writer.write(len(data).to_bytes(_LENGTH_BYTES, "big") + data)
        writer.write(bytes(_LENGTH_BYTES))


def merge_pack(store: FeedStore, file: IO[bytes]) -> PackMergeResult:
    """Merges a pack atomically. Blocks, and raises `InvalidFeedFile`, `OSError` or `sqlite3.Error`."""
    messages = _read_messages(file)
    try:
        header = FeedPackHeader.FromString(next(messages, b""))
        if (ecosystem := header.state.ecosystem) not in ECOSYSTEMS:
            return PackMergeResult(ecosystem, True, frozenset())  # The sender runs a newer version.
        with store.transaction() as transaction:
            for data in messages:
                try:
                    _merge_advisory(transaction, ecosystem, PackedAdvisory.FromString(data))
                except InvalidAdvisory:
                    if header.state.HasField("archive"):
                        header.state.archive.unreadable_count += 1
            # If the base is missing, keep the advisories, but do not claim to be as up to date as the sender.
            if has_base := covers(transaction.state(ecosystem).imports, header.base):
                merge(transaction.state(ecosystem), header.state)
    except (zstandard.ZstdError, DecodeError, OverflowError) as error:
        raise InvalidFeedFile(f"the advisory pack is corrupt: {error}") from error
    return PackMergeResult(ecosystem, has_base, frozenset(transaction.changed))


def _merge_advisory(transaction: FeedTransaction, ecosystem: str, packed_advisory: PackedAdvisory) -> None:
    advisory = read_advisory(packed_advisory.content)
    stored_ms = transaction.modified_ms(advisory.id).get(ecosystem, -1)
    # Break ties by content, so that all replicas choose the same record.
    if advisory.modified_ms > stored_ms or (
        advisory.modified_ms == stored_ms and packed_advisory.content > transaction.content(ecosystem, advisory.id)
    ):
        transaction.put(ecosystem, advisory, packed_advisory, stored_ms < 0)


def _read_messages(file: IO[bytes]) -> Iterator[bytes]:
    reader = zstandard.ZstdDecompressor().stream_reader(file, closefd=False)

    def read(size_bytes: int) -> bytes:
        if size_bytes > MAX_MESSAGE_BYTES or len(data := reader.read(size_bytes)) < size_bytes:
            raise DecodeError("a message is incomplete or too large")
        return data

    while size_bytes := int.from_bytes(read(_LENGTH_BYTES), "big"):
        yield read(size_bytes)
    if reader.read(1):  # The checksum is verified at the end.
        raise DecodeError("unexpected data after the end marker")
