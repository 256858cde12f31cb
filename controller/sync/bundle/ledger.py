"""Tracks the bundle exchange with each peer: its acknowledged positions, and the last export and import times.

Losing the ledger is harmless. Events are exported again, and the recipient ignores the duplicates.
"""

import logging
import threading
from collections.abc import Collection, Iterable, Mapping
from pathlib import Path

from google.protobuf.field_mask_pb2 import FieldMask
from google.protobuf.message import DecodeError

from controller.fleet.attention.signals import IncompleteBundle
from controller.sync.content.sboms import MAX_WANTED
from federation.errors import InvalidWrite
from federation.events.codec import stream_from_message, stream_to_message
from federation.events.identifiers import StreamId
from federation.state.state import FederationState
from federation.sync.bundles import clamp_peer_positions
from souverix.files import write_durably
from souverix.internal.v1 import bundle_pb2, feeds_pb2, sync_pb2

_log = logging.getLogger(__name__)

#: The subdirectory of the data directory that contains bundles and the ledger.
BUNDLES_DIRECTORY = "bundles"

FILE_NAME = "ledger"

#: Number of exports per peer whose imported volumes are remembered.
MAX_TRACKED_EXPORTS = 16

#: The fields about the last export and the last import that a leader passes to the next one.
_EXPORT_FIELDS = FieldMask(paths=["export_time", "exported_incarnation", "exported_counter"])
_IMPORT_FIELDS = FieldMask(
    paths=[
        "import_time",
        "imported_incarnation",
        "imported_counter",
        "imported_create_time",
        "held",
        "rejected_versions",
    ]
)

#: The fields about an unfinished import. Only the last leader knows their current values.
_PROGRESS_FIELDS = FieldMask(paths=["imported_volumes", "incomplete_bundle_time"])


class BundleLedger:
    """A replica's bundle ledger, stored in a small file in `directory`.

    The methods that record or merge block. The others block only until the file has been loaded.
    """

    def __init__(self, directory: Path) -> None:
        self._path = directory / FILE_NAME
        self._peers: dict[str, bundle_pb2.LedgerPeer] | None = None
        self._file_lock = threading.Lock()

    def load(self) -> None:
        """Reads the file, unless it has been read already."""
        self._load_peers()

    def peer(self, controller: str) -> bundle_pb2.LedgerPeer | None:
        """Returns a peer's ledger entry, or None if no bundles have been exchanged with it."""
        return self._load_peers().get(controller)

    def acknowledged_positions(self, controller: str, state: FederationState) -> dict[StreamId, int]:
        """Returns the stream positions that a peer has acknowledged, capped at the local log's positions."""
        peer = self._load_peers().get(controller)
        return {} if peer is None else clamp_peer_positions(peer.held, state)

    def get_peer_incarnation(self, controller: str) -> str:
        """Returns the highest incarnation among a peer's imported bundles, or "" if there are none."""
        peer = self._load_peers().get(controller)
        return "" if peer is None else peer.imported_incarnation

    def is_newest(self, manifest: bundle_pb2.Manifest) -> bool:
        """Returns whether `manifest` belongs to the newest of its exporter's imported bundles."""
        peer = self._load_peers().get(manifest.exporter)
        return (
            peer is not None
            and peer.imported_incarnation == manifest.incarnation
            and peer.imported_counter == manifest.counter
        )

    def rejected_versions(self, controller: str) -> list[bundle_pb2.RejectedVersion]:
        """Returns the stream forks that a child must discard, based on its most recently imported bundle."""
        peer = self._load_peers().get(controller)
        return [] if peer is None else list(peer.rejected_versions)

    def stored_payloads(self, controller: str) -> set[str]:
        """Returns the digests of the payloads that a peer had, as of its newest imported bundle."""
        peer = self._load_peers().get(controller)
        return set() if peer is None else set(peer.stored_payloads)

    def imported_volumes(self, manifest: bundle_pb2.Manifest) -> set[int]:
        """Returns the numbers of the imported volumes of the export that `manifest` belongs to, if it has several."""
        peer = self._load_peers().get(manifest.exporter)
        return {
            volume
            for export in (peer.imported_volumes if peer is not None else ())
            if export.set_id == manifest.set_id
            for volume in export.volumes
        }

    def wanted_feeds(self) -> dict[str, feeds_pb2.WantedFeeds]:
        """Returns the feeds that each child requested in its newest bundle, keyed by controller ID."""
        return {
            controller: peer.wanted_feeds
            for controller, peer in self._load_peers().items()
            if peer.HasField("wanted_feeds")
        }

    def get_latest_create_time_ms(self, manifest: bundle_pb2.Manifest) -> int:
        """Returns the latest creation time of any imported bundle in Unix milliseconds, or 0 if there is none.

        An earlier bundle from the exporter of `manifest` is ignored, because that exporter's clock may have been ahead
        and since been corrected.
        """
        created_ms = [
            peer.imported_create_time.ToMilliseconds()
            for peer in self._load_peers().values()
            if peer.controller != manifest.exporter or peer.imported_counter >= manifest.counter
        ]
        return max(created_ms, default=0)

    def forget_revoked_imports(self, state: FederationState) -> None:
        """Forgets the versions and dates that revoked keys have claimed, so that they cannot outrank later bundles."""
        for peer in self._load_peers().values():
            domain = state.keys.find_domain(peer.controller) or ""
            if peer.imported_key_id and state.keys.is_revoked(
                peer.controller, domain, peer.imported_key_id, state.authority
            ):
                peer.imported_key_id = peer.imported_incarnation = ""
                peer.imported_counter = 0
                peer.ClearField("imported_create_time")

    def record_export(self, manifest: bundle_pb2.Manifest) -> None:
        """Records that a bundle was exported for a peer."""
        peer = self._get_or_create_peer(manifest.audience)
        peer.export_time.CopyFrom(manifest.create_time)
        peer.exported_incarnation, peer.exported_counter = manifest.incarnation, manifest.counter
        self._save()

    def record_incomplete_bundle(self, controller: str, now_ms: int, forked_streams: Collection[StreamId] = ()) -> None:
        """Records that a peer's bundle lacked earlier data, until the next successful import.

        The peer's acknowledgements of `forked_streams` are forgotten, so that the next export has the local version.
        The peer needs that version to repair the fork.
        """
        peer = self._get_or_create_peer(controller)
        peer.incomplete_bundle_time.FromMilliseconds(now_ms)
        held = [position for position in peer.held if stream_from_message(position.stream) not in forked_streams]
        del peer.held[:]
        peer.held.extend(held)
        self._save()

    def list_incomplete_bundles(self) -> list[IncompleteBundle]:
        """Returns a signal for each peer whose last bundle lacked earlier data."""
        return [
            IncompleteBundle(peer.controller, peer.incomplete_bundle_time.ToMilliseconds())
            for peer in list(self._load_peers().values())
            if peer.HasField("incomplete_bundle_time")
        ]

    def summarize(self, controller: str) -> bundle_pb2.LedgerPeer:
        """Returns the part of a peer's entry that `merge` uses."""
        summary = bundle_pb2.LedgerPeer(controller=controller)
        if (peer := self.peer(controller)) is not None:
            for fields in (_EXPORT_FIELDS, _IMPORT_FIELDS, _PROGRESS_FIELDS):
                fields.MergeMessage(peer, summary)
        return summary

    def merge(self, other: bundle_pb2.LedgerPeer) -> None:
        """Adopts the last export and the last import of the last leader if they are newer, and its import progress."""
        peer = self._get_or_create_peer(other.controller)
        exports = [(entry.exported_incarnation, entry.exported_counter) for entry in (other, peer)]
        imports = [(entry.imported_incarnation, entry.imported_counter) for entry in (other, peer)]
        for fields, (offered, known) in ((_EXPORT_FIELDS, exports), (_IMPORT_FIELDS, imports)):
            if offered > known:
                fields.MergeMessage(other, peer, replace_message_field=True, replace_repeated_field=True)
                if fields is _IMPORT_FIELDS:
                    del peer.stored_payloads[:]  # The peer may have deleted them since.
        _PROGRESS_FIELDS.MergeMessage(other, peer, replace_message_field=True, replace_repeated_field=True)
        self._save()

    def record_import(
        self,
        manifest: bundle_pb2.Manifest,
        positions: Mapping[StreamId, int],
        now_ms: int,
        wanted_feeds: feeds_pb2.WantedFeeds | None = None,
        rejected_versions: Iterable[bundle_pb2.RejectedVersion] = (),
        key_id: str = "",
    ) -> None:
        """Records the import of a peer's bundle and the stream `positions` that it acknowledges.

        Importing an older bundle never lowers the recorded positions. Streams listed in `rejected_versions` are reset
        to the point at which they forked. `key_id` is the key that signed the bundle.
        """
        peer = self._get_or_create_peer(manifest.exporter)
        peer_positions = {stream_from_message(position.stream): position.sequence for position in peer.held}
        version = manifest.incarnation, manifest.counter
        if version > (peer.imported_incarnation, peer.imported_counter) or (
            manifest.create_time.ToMilliseconds() > peer.imported_create_time.ToMilliseconds()
        ):
            # A restore or a fork repair may have removed events that the peer had acknowledged.
            peer_positions = {}
        elif manifest.incarnation < peer.imported_incarnation:
            positions = {}  # This bundle predates the peer's restore.
        if version >= (peer.imported_incarnation, peer.imported_counter):
            peer.imported_incarnation, peer.imported_counter = version
            peer.imported_key_id = key_id
            peer.imported_create_time.CopyFrom(manifest.create_time)
            peer.stored_payloads[:] = manifest.stored_payloads
            if wanted_feeds is not None:
                peer.wanted_feeds.CopyFrom(wanted_feeds)
            del peer.rejected_versions[:]
            peer.rejected_versions.extend(rejected_versions)
            del peer.wanted_sboms[:]
            peer.wanted_sboms.extend(manifest.wanted_sboms[:MAX_WANTED])
        peer.import_time.FromMilliseconds(now_ms)
        peer.ClearField("incomplete_bundle_time")
        if manifest.volumes > 1:
            _record_volume(peer, manifest)
        for stream, sequence in positions.items():
            peer_positions[stream] = max(sequence, peer_positions.get(stream, 0))
        for fork in peer.rejected_versions:
            peer_positions[stream_from_message(fork.head.stream)] = fork.last_sequence
        del peer.held[:]
        peer.held.extend(
            sync_pb2.StreamPosition(stream=stream_to_message(stream), sequence=sequence)
            for stream, sequence in sorted(peer_positions.items())
        )
        self._save()

    def _get_or_create_peer(self, controller: str) -> bundle_pb2.LedgerPeer:
        peers = self._load_peers()
        if controller not in peers:
            peers[controller] = bundle_pb2.LedgerPeer(controller=controller)
        return peers[controller]

    def _load_peers(self) -> dict[str, bundle_pb2.LedgerPeer]:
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
            with self._file_lock:
                ledger = bundle_pb2.Ledger(peers=self._load_peers().values())
                write_durably(self._path, ledger.SerializeToString())
        except OSError as error:
            _log.warning(
                "failed to persist the bundle ledger; exports will repeat events after a restart",
                extra={"path": str(self._path), "error": str(error)},
            )


def _record_volume(peer: bundle_pb2.LedgerPeer, manifest: bundle_pb2.Manifest) -> None:
    exports = peer.imported_volumes
    export = next((candidate for candidate in exports if candidate.set_id == manifest.set_id), None)
    if export is None:
        export = exports.add(set_id=manifest.set_id)
    export.volumes[:] = sorted({*export.volumes, manifest.volume})
    del exports[:-MAX_TRACKED_EXPORTS]
