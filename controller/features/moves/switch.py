"""Converts a replica of a moved domain into a replica of its successor.

Each replica switches independently, when its event log shows that the data has been copied. The successor starts with
an empty log, and keeps the keys, blobs and payloads. To be crash-safe, the switch has two stages. The running replica
first stages the new files in `data_dir/moving`. After it has stopped, `complete_switch` moves them into place.
"""

import asyncio
import logging
import shutil
from dataclasses import replace
from pathlib import Path

from controller.config.moves import FILE_NAME, PastMove, apply_moves, encode_moves, read_moves
from controller.config.sections import ConfigError, ControllerConfig
from controller.content.blobs import BlobStore
from controller.features.moves.certificates import issue_controller_chain, open_successor_ca
from controller.fleet.enrollment.errors import CaUnavailable
from controller.fleet.trust import read_domain_trust
from controller.pki.issuing import Issuer
from controller.pki.key_store import CA_ENTRY, KeyStore, ca_to_pem
from controller.replica.replica import Replica
from federation.events.aspects import DOMAIN_MOVE
from federation.events.identifiers import get_controller_id_for_domain
from federation.state.applied import AppliedCommit
from federation.state.moves import COPIED_PHASES, find_due_switch, get_known_moves
from souverix.files import make_private_directory, sync_directory, write_durably
from souverix.internal.v1.moves_pb2 import DomainMove
from souverix.internal.v1.records_pb2 import CertificateAuthority
from souverix.trust.errors import TrustError
from souverix.trust.keys import new_tls_key, to_pem
from souverix.trust.moves import sign_notice

_log = logging.getLogger(__name__)

#: Subdirectories of `data_dir` for the staged files, and for the files of former domains.
STAGING_DIRECTORY = "moving"
FORMER_DIRECTORY = "former"

#: The files in `data_dir` that are specific to one event log. An etcd log stays under its own key prefix, and the
#: archive ignores segments of other logs, so neither needs to be moved.
LOG_FILES = (
    "log.sqlite*", "store.sqlite*", "sboms.sqlite*", "last_seen_head.json", "incarnation.json", "bundles",
)  # fmt: skip

#: Seconds before a failed switch is retried.
RETRY_S = 5.0


class DomainMoved(Exception):
    """Signals that this replica must restart with the configuration returned by `complete_switch`."""


class SuccessorSwitch:
    """Shares each moved domain's blobs with its successor domain.

    If this replica's own domain has moved, also prepares the replica to restart as the successor.
    """

    def __init__(self, replica: Replica, issuer: Issuer | None, blobs: BlobStore) -> None:
        self._replica = replica
        self._issuer = issuer
        self._owners = blobs.owners
        self._shared_successors: set[str] = set()

    async def run(self) -> None:
        """Watches moves until cancelled. Raises `DomainMoved` when this replica must restart as the successor."""
        await self._replica.wait_until_replayed()
        changed, domain = asyncio.Event(), self._replica.config.controller.domain

        def on_commit(applied: AppliedCommit) -> None:
            if applied.select_keys(DOMAIN_MOVE) or find_due_switch(self._replica.state, domain):
                changed.set()

        with self._replica.changes.listen(on_commit):
            while True:
                changed.clear()
                try:
                    await self._process_moves()
                except (OSError, TrustError, CaUnavailable, ConfigError) as error:
                    _log.error("failed to apply a domain move", extra={"error": str(error)})
                    await asyncio.sleep(RETRY_S)
                else:
                    await changed.wait()

    async def _process_moves(self) -> None:
        """Shares blobs with successor domains. Raises `DomainMoved` if this replica's own domain has moved."""
        state = self._replica.state
        outgoing_move = find_due_switch(state, self._replica.config.controller.domain)
        for move in get_known_moves(state):
            is_known = state.authority.get_path(move.source) is not None
            if move.phase in COPIED_PHASES and is_known and move.successor not in self._shared_successors:
                for owners in (self._owners.reported, self._owners.uploaded):
                    source_entries = [entry for entry in await owners.list_claims() if entry.domain == move.source]
                    await asyncio.wrap_future(owners.share(source_entries, move.successor))
                self._shared_successors.add(move.successor)
        if outgoing_move is not None:
            trust = read_domain_trust(state, outgoing_move.source)
            ca_record = trust.record if trust is not None else CertificateAuthority()
            await asyncio.to_thread(self._stage_files, outgoing_move, ca_record)
            _log.info("restarting as the successor domain's controller", extra={"successor": outgoing_move.successor})
            raise DomainMoved

    def _stage_files(self, move: DomainMove, trust: CertificateAuthority) -> None:
        """Stages the successor's files. The move list is written last and marks the staging as complete."""
        replica, controller = self._replica, get_controller_id_for_domain(move.successor)
        data_dir = replica.config.controller.data_dir
        shutil.rmtree(data_dir / STAGING_DIRECTORY, ignore_errors=True)
        make_private_directory(data_dir / STAGING_DIRECTORY)
        offer = move.offer
        move_record = PastMove(move.source, move.successor, controller, offer.controller, [*offer.addresses])
        if self._issuer is not None and replica.credentials is not None:
            credentials, source_ca, now = replica.credentials.current, self._issuer.current_ca(), self._issuer.now()
            ca, key = open_successor_ca(source_ca, credentials, move, now), new_tls_key()
            store, shared_keys = KeyStore(data_dir / STAGING_DIRECTORY), replica.keys.store.shared
            new_keys = shared_keys.with_changes(replica.signer.current, {CA_ENTRY: ca_to_pem(ca)})
            # All replicas use the same version, so that a replica that switches late does not overwrite the others'
            # keys.
            store.replace(replace(new_keys, version=shared_keys.version + 1))
            store.write_identity(to_pem(key), issue_controller_chain(ca, credentials, key, controller, now))
            store.write_roots(credentials.roots)
            notice = sign_notice(source_ca, ca.path).SerializeToString()
            move_record = replace(move_record, notice=notice.hex(), trust=trust.SerializeToString().hex())
        write_durably(data_dir / STAGING_DIRECTORY / FILE_NAME, encode_moves([*read_moves(data_dir), move_record]))


def complete_switch(config: ControllerConfig) -> ControllerConfig:
    """Completes a staged switch, if there is one, and returns the resulting configuration.

    The replica must be stopped. Every step is idempotent. Blocks on disk I/O, and raises `OSError` or `ConfigError`.
    """
    data_dir = config.controller.data_dir
    staging_dir = data_dir / STAGING_DIRECTORY
    if not (moves := read_moves(staging_dir)):
        return config
    former_dir, keys_dir = data_dir / FORMER_DIRECTORY / moves[-1].source, KeyStore(data_dir).directory
    _move_files([path for name in LOG_FILES for path in data_dir.glob(name)], former_dir)
    _move_files(list((staging_dir / keys_dir.name).glob("*")), keys_dir)
    _move_files([staging_dir / FILE_NAME], data_dir)
    shutil.rmtree(staging_dir)
    return apply_moves(config)


def _move_files(paths: list[Path], directory: Path) -> None:
    if paths:
        make_private_directory(directory)
        for path in paths:
            path.replace(directory / path.name)
        for changed_dir in (directory, directory.parent, paths[0].parent):
            sync_directory(changed_dir)
