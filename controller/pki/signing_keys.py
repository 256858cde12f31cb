"""Tracks a replica's active signing key and the candidates to replace it.

The event log alone determines which key is active. A rotation proceeds as follows:

1. The leader shares the next key with the other replicas (`controller.pki.key_sharing`).
2. The leader commits a key succession, and signs all subsequent commits with the new key.

After a crash between the two steps, the old key remains active. If a restore loses the succession, the next leader
commits it again before writing anything else.

An operator can supply a key in the `trust.signing_key` file, or at the same path with `.next` appended. The controller
never modifies these files.
"""

from __future__ import annotations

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
    """A `Signer` that switches to whichever key the event log marks as active.

    The initial key is the newest key in `store`, or else `first`, or else the key at `path`. The constructor raises
    `OSError` or `KeyUnreadable`.
    """

    def __init__(
        self, store: KeyStore, path: Path | None = None, first: Ed25519Signer | None = None
    ) -> None:
        self.store = store
        self._path = path
        #: The keys from `trust.signing_key` and its `.next` file.
        self._configured_key: Ed25519Signer | None = None
        self._next_file_key: Ed25519Signer | None = None
        if store.shared.signing_keys:
            first = store.shared.signing_keys[-1]
        elif first is None:
            if path is None:
                raise KeyUnreadable(
                    f"the setting is required because {store.directory} contains no signing key"
                )
            first = Ed25519Signer.load(path)
        #: The active key.
        self.current = first
        #: The key for `controller.pki.storage_cipher`.
        self.storage_key = store.shared.get_storage_key(first)
        self.reload()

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

    def find_lost_successors(self) -> tuple[Ed25519Signer, ...]:
        """Returns the stored keys that are newer than the active key, oldest first. Such keys exist if a restore has
        undone key rotations.
        """
        stored_keys = self.store.shared.signing_keys
        key_ids = [key.key_id for key in stored_keys]
        return stored_keys[key_ids.index(self.key_id) + 1 :] if self.key_id in key_ids else ()

    def reload(self) -> None:
        """Reloads the operator's key files. Raises `OSError` or `KeyUnreadable`."""
        if self._path is not None:
            paths = (self._path.with_name(f"{self._path.name}.next"), self._path)
            self._next_file_key, self._configured_key = (
                Ed25519Signer.load(path) if path.exists() else None for path in paths
            )

    def find_offered_key(self, state: FederationState, controller: str) -> Ed25519Signer | None:
        """Returns an operator-supplied key that has never been active, or None."""
        shared_keys, keys = self.store.shared, state.keys
        if shared_keys.version and not keys.has_key(controller, self.key_id):
            # The log is incomplete, so a long-retired key could be mistaken for a new key.
            return None
        # Once the store has keys, `trust.signing_key` is either the initial key or a replacement granted after a
        # compromise. Never rotate to it, because a compromised key must not endorse its replacement.
        for key in filter(
            None, (self._next_file_key, None if shared_keys.version else self._configured_key)
        ):
            was_used = keys.has_key(controller, key.key_id) or keys.is_retired(
                controller, key.key_id
            )
            if not (was_used or key.key_id == self.key_id or shared_keys.has_signed_with(key)):
                return key
        return None

    def select_active_key(self, state: FederationState, origin: Origin, domain: str) -> None:
        """Switches to the signing key that the event log marks as active, if this replica has that key."""
        if not check_signing_key(state, origin, domain, self.key_id):
            return
        shared_keys = self.store.shared
        for key in (
            shared_keys.next_signing_key,
            *shared_keys.signing_keys[::-1],
            self._next_file_key,
            self._configured_key,
        ):
            if (
                key is not None
                and state.keys.has_key(origin.controller, key.key_id)
                and not check_signing_key(state, origin, domain, key.key_id)
            ):
                fields = {"old_key_id": self.key_id, "key_id": key.key_id}
                self.current = key
                _log.info("switched to a new signing key", extra=fields)
                return
