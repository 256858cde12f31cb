"""Tracks a replica's active signing key.

In a planned change (`federation.writes.key_change`), all replicas store the next key before it is granted. Each of
them switches when it applies the grant, so a failover is safe at any point. Former keys are not kept.
"""

import logging
from pathlib import Path

from controller.pki.key_store import KeyStore
from controller.pki.signing import Ed25519Signer
from federation.events.identifiers import Origin
from federation.state.state import FederationState
from federation.writes.signing_blocked import check_signing_key
from souverix.trust.errors import KeyUnreadable

_log = logging.getLogger(__name__)


class SigningKeys:
    """A `Signer` that switches to the next key once the event log contains its grant.

    The initial key is the key in `store`, or else `first`, or else the key at `path`. The constructor raises
    `OSError` or `KeyUnreadable`.
    """

    def __init__(self, store: KeyStore, path: Path | None = None, first: Ed25519Signer | None = None) -> None:
        self.store = store
        if store.shared.signing_key is not None:
            first = store.shared.signing_key
        elif first is None:
            if path is None:
                raise KeyUnreadable(f"the setting is required because {store.directory} contains no signing key")
            first = Ed25519Signer.load(path)
        #: The active key.
        self.current = first
        #: The key for `controller.pki.storage_cipher`.
        self.storage_key = store.shared.get_storage_key(first)

    @property
    def key_id(self) -> str:
        """The ID of the active key."""
        return self.current.key_id

    @property
    def public_key(self) -> bytes:
        """The active key's raw public key."""
        return self.current.public_key

    def sign(self, message: bytes) -> bytes:
        """Signs `message` with the active key."""
        return self.current.sign(message)

    def select_active_key(self, state: FederationState, origin: Origin, domain: str) -> None:
        """Switches to the next key if it has been granted, and otherwise to the stored key."""
        key = self.store.shared.next_signing_key
        if (
            key is None
            or not state.keys.has_key(origin.controller, key.key_id)
            or check_signing_key(state, origin, domain, key.key_id)
        ):
            key = self.store.shared.signing_key
        if key is not None and key.key_id != self.key_id:
            fields = {"old_key_id": self.key_id, "key_id": key.key_id}
            self.current = key
            _log.info("switched to a new signing key", extra=fields)
