"""The signing keys of a replica: the present key, and the next one during a rotation.

The log decides which key is in force; a changed file alone changes nothing. A rotation works like this:

- The next key is in a file beside the present one, with `.next` added to its name.
- The master writes a statement that it continues with the next key. It signs with it from the following commit on.
- The next key's file then replaces the present one. After a crash in between, the log says which key is in force.

Replicas with their own files need the next key on each of them before it is put in force.
"""

from __future__ import annotations

import logging
from pathlib import Path

from controller.pki.signing import Ed25519Signer
from federation.errors import WrongState
from federation.events.identifiers import Origin
from federation.state.state import State
from federation.writes.signing_blocked import blocked_reason
from souverix.trust.durable_files import sync_directory

_log = logging.getLogger(__name__)


class SigningKeys:
    """A `Signer` that changes its key when the log says so."""

    def __init__(self, current: Ed25519Signer, path: Path | None = None) -> None:
        self._current = current
        self._path = path
        #: Keys in the files that are not in force here, each with its file. The next key is first.
        self._others: list[tuple[Ed25519Signer, Path]] = []

    @classmethod
    def load(cls, path: Path) -> SigningKeys:
        """Reads the present key, and the next one if it exists. Raises `OSError`, `KeyUnreadable`."""
        keys = cls(Ed25519Signer.load(path), path)
        keys.reload()
        return keys

    @property
    def key_id(self) -> str:
        """Id of the key in force."""
        return self._current.key_id

    @property
    def public_key(self) -> bytes:
        """The public key in force, raw."""
        return self._current.public_key

    @property
    def next(self) -> Ed25519Signer | None:
        """The next key, or None."""
        return self._others[0][0] if self._others else None

    def sign(self, message: bytes) -> bytes:
        """Signs with the key in force."""
        return self._current.sign(message)

    def reload(self) -> None:
        """Reads the key files again. Raises `OSError`, `KeyUnreadable`."""
        if self._path is None:
            return
        keys = [
            (Ed25519Signer.load(path), path)
            for path in (_next_key_path(self._path), self._path)
            if path.exists()
        ]
        self._others = [(key, path) for key, path in keys if key.key_id != self._current.key_id]

    def prepare(self) -> Ed25519Signer:
        """Returns the next key, and creates it if there is none. Raises `OSError`, `KeyUnreadable`, `WrongState`."""
        self.reload()
        if self._path is None:
            raise WrongState("this replica's signing key is in no file; it cannot be rotated")
        if not self._others:
            path = _next_key_path(self._path)
            new_key = Ed25519Signer.generate()
            path.unlink(missing_ok=True)
            new_key.save(path)
            self._others = [(new_key, path)]
        return self._others[0][0]

    def follow(self, state: State, origin: Origin, domain: str) -> None:
        """Changes to another available key if the log says that this one is in force, and the present one is not."""
        if not blocked_reason(state, origin, domain, self._current.key_id):
            return
        for key, path in self._others:
            known = state.keys.knows(origin.controller, key.key_id)
            if known and not blocked_reason(state, origin, domain, key.key_id):
                self._switch_to(key, path)
                return

    def _switch_to(self, key: Ed25519Signer, path: Path) -> None:
        previous, self._current = self._current, key
        self._others = [(k, p) for k, p in self._others if k is not key and p != self._path]
        _log.info(
            "switched to a new signing key",
            extra={"old_key_id": previous.key_id, "key_id": key.key_id},
        )
        if self._path is None or path == self._path:
            return
        try:
            path.replace(self._path)
            sync_directory(path.parent)
        except OSError as error:
            _log.error(
                "failed to move the new signing key file into place",
                extra={"error": str(error)},
            )


def _next_key_path(path: Path) -> Path:
    return path.with_name(f"{path.name}.next")
