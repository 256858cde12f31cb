"""The signing keys of a replica: the one in force, and those that may come into force.

The log decides which key is in force; a new key alone changes nothing. A rotation works like this:

- The leader shares the next key with its replicas (`controller.pki.key_sharing`).
- It writes a statement that it continues with the next key. It signs with it from the following commit on.
- After a crash in between, the log says which key is in force.
- If a restore loses the statement, the next leader restates it before it writes anything else.

An operator can offer a key in the file that `trust.signing_key` names, or beside it with `.next` added to its name.
These files are only read.
"""

from __future__ import annotations

import logging
from pathlib import Path

from controller.pki.key_store import KeyStore
from controller.pki.signing import Ed25519Signer
from federation.events.identifiers import Origin
from federation.state.state import FederationState
from federation.writes.signing_blocked import key_reason
from souverix.trust.errors import KeyUnreadable

_log = logging.getLogger(__name__)


class SigningKeys:
    """A `Signer` that changes its key when the log says so.

    It begins with the newest key in the store, else with `first`, else with that in `path`. Raises `OSError`,
    `KeyUnreadable`.
    """

    def __init__(
        self, store: KeyStore, path: Path | None = None, first: Ed25519Signer | None = None
    ) -> None:
        self.store = store
        self._path = path
        #: The keys in the operator's files.
        self._named: Ed25519Signer | None = None
        self._beside: Ed25519Signer | None = None
        if store.shared.signing_keys:
            first = store.shared.signing_keys[-1]
        elif first is None:
            if path is None:
                raise KeyUnreadable(f"is not set, and {store.directory} has no signing key")
            first = Ed25519Signer.load(path)
        #: The key in force.
        self.current = first
        self.reload()

    @property
    def key_id(self) -> str:
        """Id of the key in force."""
        return self.current.key_id

    @property
    def public_key(self) -> bytes:
        """The public key in force, raw."""
        return self.current.public_key

    def sign(self, message: bytes) -> bytes:
        """Signs with the key in force."""
        return self.current.sign(message)

    def history(self) -> list[Ed25519Signer]:
        """Returns the active key, followed by the other stored keys from newest to oldest."""
        stored = reversed(self.store.shared.signing_keys)
        return [self.current, *(key for key in stored if key.key_id != self.key_id)]

    def lost_successors(self) -> tuple[Ed25519Signer, ...]:
        """Returns the keys that had replaced the active one before the log was restored, oldest first."""
        stored = self.store.shared.signing_keys
        ids = [key.key_id for key in stored]
        return stored[ids.index(self.key_id) + 1 :] if self.key_id in ids else ()

    def reload(self) -> None:
        """Reads the operator's files again. Raises `OSError`, `KeyUnreadable`."""
        if self._path is not None:
            paths = (self._path.with_name(f"{self._path.name}.next"), self._path)
            self._beside, self._named = (
                Ed25519Signer.load(path) if path.exists() else None for path in paths
            )

    def offered(self, state: FederationState, controller: str) -> Ed25519Signer | None:
        """Returns a key in the operator's files that was never in force, or None."""
        shared, keys = self.store.shared, state.keys
        if shared.version and not keys.knows(controller, self.key_id):
            return None  # The log is not complete, and a file may hold a key that was replaced long ago.
        # Beside stored keys, the named one is the first, or is granted after a theft: no stolen key may lead to it.
        for key in filter(None, (self._beside, None if shared.version else self._named)):
            used = keys.knows(controller, key.key_id) or keys.has_ended(controller, key.key_id)
            if not (used or key.key_id == self.key_id or shared.has_signed_with(key)):
                return key
        return None

    def follow(self, state: FederationState, origin: Origin, domain: str) -> None:
        """Changes to another available key if the log says that this one is in force, and the present one is not."""
        if not key_reason(state, origin, domain, self.key_id):
            return
        shared = self.store.shared
        for key in (shared.next_signing_key, *shared.signing_keys[::-1], self._beside, self._named):
            if (
                key is not None
                and state.keys.knows(origin.controller, key.key_id)
                and not key_reason(state, origin, domain, key.key_id)
            ):
                fields = {"old_key_id": self.key_id, "key_id": key.key_id}
                self.current = key
                _log.info("switched to a new signing key", extra=fields)
                return
