"""Remembers the exchange of bundles with each peer: what the peer said it holds, and when files were exported and
imported.

Losing this file does no harm: the events are exported again, and the recipient recognises them as repeated.
"""

from __future__ import annotations

import logging
from collections.abc import Iterable, Mapping
from pathlib import Path

from google.protobuf.message import DecodeError

from controller.sync.content.sboms import MAX_WANTED
from federation.errors import InvalidWrite
from federation.events.codec import stream_from_message, stream_to_message
from federation.events.identifiers import StreamId
from federation.state.state import FederationState
from federation.sync.bundles import held_positions
from souverix.internal.v1 import bundle_pb2, feeds_pb2, sync_pb2
from souverix.trust.durable_files import write_durably

_log = logging.getLogger(__name__)

#: The place of bundles and of the ledger, in the data directory.
BUNDLES_DIRECTORY = "bundles"

FILE_NAME = "ledger"


class Ledger:
    """The ledger of one replica, in a file below `directory`. Its methods block: the file is small, and written once
    per bundle.
    """

    def __init__(self, directory: Path) -> None:
        self._path = directory / FILE_NAME
        self._peers: dict[str, bundle_pb2.LedgerPeer] | None = None

    def peer(self, controller: str) -> bundle_pb2.LedgerPeer | None:
        """Returns what is known of a peer, or None if no bundles were exchanged with it."""
        return self._loaded().get(controller)

    def held(self, controller: str, state: FederationState) -> dict[StreamId, int]:
        """Returns what a peer said it holds, limited to what this log holds too."""
        peer = self._loaded().get(controller)
        return {} if peer is None else held_positions(peer.held, state)

    def incarnation_of(self, controller: str) -> int:
        """Returns the highest incarnation among a peer's imported bundles, or 0 if there are none."""
        peer = self._loaded().get(controller)
        return 0 if peer is None else peer.imported_incarnation

    def rejected_versions(self, controller: str) -> list[bundle_pb2.RejectedVersion]:
        """Returns the versions of streams in a child's newest imported bundle that it must give up."""
        peer = self._loaded().get(controller)
        return [] if peer is None else list(peer.rejected_versions)

    def held_payloads(self, controller: str) -> set[str]:
        """Returns the digests of the payloads that a peer had when it made its newest imported bundle."""
        peer = self._loaded().get(controller)
        return set() if peer is None else set(peer.held_payloads)

    def wanted_feeds(self) -> dict[str, feeds_pb2.WantedFeeds]:
        """Returns the feeds that children have asked for in their newest bundles, by controller."""
        return {
            id_: peer.wanted_feeds
            for id_, peer in self._loaded().items()
            if peer.HasField("wanted_feeds")
        }

    def known_ms(self, offered: bundle_pb2.Manifest) -> int:
        """Returns the latest creation time of the imported bundles, in milliseconds since the epoch; 0 if there are
        none.

        An earlier bundle from the exporter of `offered` is ignored: the exporter's clock may have been ahead then, and
        be right again now.
        """
        created_ms = [
            peer.imported_create_time.ToMilliseconds()
            for peer in self._loaded().values()
            if peer.controller != offered.exporter or peer.imported_counter >= offered.counter
        ]
        return max(created_ms, default=0)

    def exported(self, controller: str, now_ms: int) -> None:
        """Records that a bundle was made for a peer."""
        self._of(controller).export_time.FromMilliseconds(now_ms)
        self._save()

    def imported(
        self,
        manifest: bundle_pb2.Manifest,
        positions: Mapping[StreamId, int],
        now_ms: int,
        wanted_feeds: feeds_pb2.WantedFeeds | None = None,
        rejected_versions: Iterable[bundle_pb2.RejectedVersion] = (),
    ) -> None:
        """Records that a peer's bundle was imported, and what the peer says it holds. An older bundle never lowers
        these positions; `rejected_versions` do.
        """
        peer = self._of(manifest.exporter)
        known = {stream_from_message(p.stream): p.sequence for p in peer.held}
        if manifest.incarnation > peer.imported_incarnation:
            known = {}  # The peer's log was set back: it may hold less than it said before.
        elif manifest.incarnation < peer.imported_incarnation:
            positions = {}  # A late bundle from before that restore.
        version = manifest.incarnation, manifest.counter
        if version >= (peer.imported_incarnation, peer.imported_counter):
            peer.imported_incarnation, peer.imported_counter = version
            peer.imported_create_time.CopyFrom(manifest.create_time)
            peer.held_payloads[:] = manifest.held_payloads
            if wanted_feeds is not None:
                peer.wanted_feeds.CopyFrom(wanted_feeds)
            del peer.rejected_versions[:]
            peer.rejected_versions.extend(rejected_versions)
            del peer.wanted_sboms[:]
            peer.wanted_sboms.extend(manifest.wanted_sboms[:MAX_WANTED])
        peer.import_time.FromMilliseconds(now_ms)
        for stream, sequence in positions.items():
            known[stream] = max(sequence, known.get(stream, 0))
        for each in peer.rejected_versions:
            known[stream_from_message(each.head.stream)] = each.last_sequence
        del peer.held[:]
        peer.held.extend(
            sync_pb2.StreamPosition(stream=stream_to_message(stream), sequence=sequence)
            for stream, sequence in sorted(known.items())
        )
        self._save()

    def _of(self, controller: str) -> bundle_pb2.LedgerPeer:
        loaded = self._loaded()
        if controller not in loaded:
            loaded[controller] = bundle_pb2.LedgerPeer(controller=controller)
        return loaded[controller]

    def _loaded(self) -> dict[str, bundle_pb2.LedgerPeer]:
        if self._peers is None:
            self._peers = self._read()
        return self._peers

    def _read(self) -> dict[str, bundle_pb2.LedgerPeer]:
        try:
            ledger = bundle_pb2.Ledger.FromString(self._path.read_bytes())
            for peer in ledger.peers:
                for position in peer.held:
                    stream_from_message(position.stream)
        except FileNotFoundError:
            return {}
        except (DecodeError, InvalidWrite) as error:
            _log.warning(
                "bundle ledger is corrupt; the next exports will repeat events",
                extra={"path": str(self._path), "error": str(error)},
            )
            return {}
        return {peer.controller: peer for peer in ledger.peers}

    def _save(self) -> None:
        """Stores the ledger. A failure is only logged, because the export or import itself was successful."""
        try:
            self._path.parent.mkdir(parents=True, exist_ok=True)
            ledger = bundle_pb2.Ledger(peers=self._loaded().values())
            write_durably(self._path, ledger.SerializeToString())
        except OSError as error:
            _log.warning(
                "failed to persist the bundle ledger; exports will repeat events after a restart",
                extra={"path": str(self._path), "error": str(error)},
            )
