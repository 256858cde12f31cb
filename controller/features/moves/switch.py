"""Makes a replica of a moved domain one of its successor. Each replica does this by itself, when its log says so.

The successor begins with an empty log, and keeps the keys, blobs and payloads. The switch has two parts, so that a
crash can interrupt it anywhere. While the replica runs, it prepares the new files in `data_dir/moving`. Once it has
stopped, `complete_switch` puts them in place.
"""

from __future__ import annotations

import asyncio
import logging
import shutil
from dataclasses import replace
from pathlib import Path

from controller.config.moved import FILE_NAME, PastMove, apply_moves, encode_moves, read_moves
from controller.config.sections import ConfigError, ControllerConfig
from controller.features.moves.certificates import controller_chain, successor_authority
from controller.fleet.enrollment.errors import CaUnavailable
from controller.fleet.trust import trust_key
from controller.pki.issuing import Issuer
from controller.pki.key_store import CA_ENTRY, KeyStore, ca_to_pem
from controller.replica.blobs import BlobStore
from controller.replica.replica import Replica
from federation.events.aspects import DOMAIN_MOVE
from federation.events.identifiers import controller_id_for_domain
from federation.state.applied import AppliedCommit
from federation.state.moves import COPIED_PHASES, find_outgoing_move, known_moves
from souverix.internal.v1.facts_pb2 import CertificateAuthority
from souverix.internal.v1.moves_pb2 import DomainMove
from souverix.trust.durable_files import make_private_directory, sync_directory, write_durably
from souverix.trust.errors import TrustError
from souverix.trust.keys import new_tls_key, to_pem
from souverix.trust.moves import sign_notice

_log = logging.getLogger(__name__)

#: The directories in `data_dir` for the prepared files, and for those of former domains.
PREPARED = "moving"
FORMER = "former"

#: The files in `data_dir` that belong to one log. A log in etcd stays under its prefix, and the archive ignores the
#: segments of other logs.
LOG_FILES = (
    "log.sqlite*", "store.sqlite*", "sboms.sqlite*", "witness.json", "incarnation.json", "bundles",
)  # fmt: skip

#: Seconds until a switch that has failed is tried again.
RETRY_S = 5.0


class Moved(Exception):
    """This replica must stop, and start again with the settings that `complete_switch` returns."""


class Switch:
    """Follows the moves that are copied: gives each successor the content of its source, and prepares the switch."""

    def __init__(self, replica: Replica, issuer: Issuer | None, blobs: BlobStore) -> None:
        self._replica = replica
        self._issuer = issuer
        self._owners = blobs.owners
        self._shared: set[str] = set()

    async def run(self) -> None:
        """Runs until cancelled. Raises `Moved`."""
        await self._replica.replayed()
        changed = asyncio.Event()

        def note(applied: AppliedCommit) -> None:
            if applied.of(DOMAIN_MOVE):
                changed.set()

        with self._replica.changes.listen(note):
            while True:
                changed.clear()
                try:
                    await self._follow()
                except (OSError, TrustError, CaUnavailable, ConfigError) as error:
                    _log.error("failed to follow a move", extra={"error": str(error)})
                    await asyncio.sleep(RETRY_S)
                else:
                    await changed.wait()

    async def _follow(self) -> None:
        state = self._replica.state
        own = find_outgoing_move(state, self._replica.config.controller.domain)
        for move in known_moves(state):
            is_known = state.authority.path_of(move.source) is not None
            if move.phase in COPIED_PHASES and is_known and move.successor not in self._shared:
                for owners in (self._owners.reported, self._owners.uploaded):
                    owned = [each for each in await owners.all() if each.domain == move.source]
                    await asyncio.wrap_future(owners.share(owned, move.successor))
                self._shared.add(move.successor)
        if own is not None and own.phase in COPIED_PHASES:
            trust = trust_key(own.source).read(state) or CertificateAuthority()
            await asyncio.to_thread(self._prepare, own, trust)
            _log.info("restarting as the successor", extra={"successor": own.successor})
            raise Moved

    def _prepare(self, move: DomainMove, trust: CertificateAuthority) -> None:
        """Writes the successor's files. The list of moves comes last: with it, they are complete."""
        replica, controller = self._replica, controller_id_for_domain(move.successor)
        data_dir = replica.config.controller.data_dir
        shutil.rmtree(data_dir / PREPARED, ignore_errors=True)
        make_private_directory(data_dir / PREPARED)
        offer = move.offer
        past = PastMove(
            move.source, move.successor, controller, offer.controller, [*offer.addresses]
        )
        if self._issuer is not None and replica.credentials is not None:
            own, former, now = (
                replica.credentials.current,
                self._issuer.authority(),
                self._issuer.now(),
            )
            authority, key = successor_authority(former, own, move, now), new_tls_key()
            store, shared = KeyStore(data_dir / PREPARED), replica.keys.store.shared
            changed = shared.changed(replica.signer.current, {CA_ENTRY: ca_to_pem(authority)})
            # The same version at all replicas: one that switches late must not replace the keys of the others.
            store.replace(replace(changed, version=shared.version + 1))
            store.write_identity(
                to_pem(key), controller_chain(authority, own, key, controller, now)
            )
            store.write_roots(own.roots)
            notice = sign_notice(former, authority.path).SerializeToString()
            past = replace(past, notice=notice.hex(), trust=trust.SerializeToString().hex())
        write_durably(data_dir / PREPARED / FILE_NAME, encode_moves([*read_moves(data_dir), past]))


def complete_switch(config: ControllerConfig) -> ControllerConfig:
    """Completes a prepared switch, if there is one, and returns the settings after it. The replica must not run.

    Each step can be repeated. Blocks. Raises `OSError`, `ConfigError`.
    """
    data_dir = config.controller.data_dir
    prepared = data_dir / PREPARED
    if not (moves := read_moves(prepared)):
        return config
    former, keys = data_dir / FORMER / moves[-1].source, KeyStore(data_dir).directory
    _move_files([path for name in LOG_FILES for path in data_dir.glob(name)], former)
    _move_files(list((prepared / keys.name).glob("*")), keys)
    _move_files([prepared / FILE_NAME], data_dir)
    shutil.rmtree(prepared)
    return apply_moves(config)


def _move_files(paths: list[Path], directory: Path) -> None:
    if paths:
        make_private_directory(directory)
        for path in paths:
            path.replace(directory / path.name)
        for changed in (directory, directory.parent, paths[0].parent):
            sync_directory(changed)
