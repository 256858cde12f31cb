"""What the agent does with the TPM's key for secrets (decision 174). All of it blocks.

The TPM decrypts each secret once, when it arrives, and the node's local keys once after each boot. All other work is
done with the local keys, on tmpfs (`node_secrets`).
"""

from __future__ import annotations

import contextlib
import json
import threading
from collections.abc import Iterator
from dataclasses import asdict, replace
from pathlib import Path

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.asymmetric.ec import ECDH, EllipticCurvePublicKey
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey

from souverix.node.host.erasing import erase
from souverix.node.logs import EventLog
from souverix.node.storage import tmpfs
from souverix.node.storage.node_secrets import (
    KEY_FILE,
    MAX_LOCAL_KEYS,
    WRAPPED_FILE,
    Kept,
    NodeSecrets,
    WrappedKeys,
)
from souverix.tpm.errors import TpmError
from souverix.tpm.keys import TpmKey
from souverix.trust.durable_files import sync_directory, write_durably
from souverix.trust.errors import SecretNotDelivered, SecretUnreadable
from souverix.trust.secret_values import (
    SecretPath,
    decrypt_secrets,
    encrypt_secret,
    encryption_key_id,
    hpke_suite,
)

_INFO = b"souverix.local-keys.v1"

#: Two threads must not both make a local key.
_PREPARING = threading.Lock()


class _WatchedKey(TpmKey):
    failure: TpmError | None = None

    def exchange(self, algorithm: ECDH, peer_public_key: EllipticCurvePublicKey) -> bytes:
        try:
            return super().exchange(algorithm, peer_public_key)
        except TpmError as error:
            self.failure = error
            raise


@contextlib.contextmanager
def _watched(key: TpmKey) -> Iterator[TpmKey]:
    """Raises SecretNotDelivered if the TPM fails. The HPKE of `cryptography` reports that as a damaged ciphertext."""
    watched = _WatchedKey(key.tpm, key.wrapped)
    try:
        yield watched
    finally:
        if watched.failure:
            raise SecretNotDelivered(f"the secrets wait for the TPM: {watched.failure}")


class TpmSecrets:
    """The secrets of a node whose TPM has `key`. `setting` is its `secrets_directory`."""

    def __init__(self, state_dir: Path, setting: str, key: TpmKey) -> None:
        self._state_dir, self._key = state_dir, key
        self.device = key.tpm
        self._root = tmpfs.root_for(state_dir, setting)
        self._secrets = NodeSecrets(state_dir)

    def prepare(self, *, is_needed: bool) -> None:
        """Leaves the local keys on the disk only encrypted for the TPM. If they are needed, also puts them on tmpfs.

        Raises SecretUnreadable, OSError.
        """
        with _PREPARING:
            self._prepare(is_needed=is_needed)

    def _prepare(self, *, is_needed: bool) -> None:
        if is_needed:
            # First, so that a node without tmpfs does not lose the use of its earlier secrets.
            tmpfs.make_directory(tmpfs.directory_in(self._root, self._state_dir))
        wrapped, key_file = self._secrets.wrapped(), self._state_dir / KEY_FILE
        has_key_file = key_file.exists()
        if wrapped is None or has_key_file or not self._can_unwrap(wrapped):
            wrapped = self._wrap(self._keys_to_wrap(wrapped), is_needed=is_needed)
        if wrapped.root != str(self._root):
            wrapped = replace(wrapped, root=str(self._root))
            self._write(wrapped)
        if has_key_file:  # Nobody may find it half overwritten, not even after a crash.
            key_file.replace(self._state_dir / f".{KEY_FILE}.moved")
            sync_directory(self._state_dir)
        for file in self._state_dir.glob(f".{KEY_FILE}.*"):
            erase(file)
        if is_needed and not wrapped.file(self._state_dir).exists():
            write_durably(wrapped.file(self._state_dir), self._unwrap(wrapped), private=True)

    def for_local_key(
        self, sent: Kept
    ) -> tuple[dict[str, tuple[SecretPath, str]], dict[str, Exception]]:
        """Returns the secrets encrypted for a local key, and the errors of the others by id.

        The error is SecretNotDelivered if the TPM has failed. It is not asked for a secret that the node has.
        """
        try:
            self.prepare(is_needed=True)
            kept = self._secrets.readable()
        except (OSError, SecretUnreadable) as error:
            return {}, dict.fromkeys(sent, error)
        done = {
            each: kept[each] for each in sent if each in kept and kept[each][0] == sent[each][0]
        }
        errors: dict[str, Exception] = {}
        for each in sent.keys() - done.keys():
            names, text = sent[each]
            try:
                done[each] = names, self._encrypted_anew(text, names)
            except SecretNotDelivered as error:
                return done, dict.fromkeys(sent.keys() - done.keys(), error)
            except SecretUnreadable as error:
                errors[each] = error
        return done, errors

    def _encrypted_anew(self, text: str, names: SecretPath) -> str:
        local = self._secrets.keys()
        try:
            with _watched(self._key) as key:
                value = decrypt_secrets(text, (key, *local), names)
            return encrypt_secret(value, local[0].public_key(), names)
        except ValueError as error:
            raise SecretUnreadable(f"the secret {'.'.join(names)} is no JSON value") from error

    def _can_unwrap(self, wrapped: WrappedKeys) -> bool:
        return wrapped.tpm_key_id == encryption_key_id(self._key.public_key())

    def _keys_to_wrap(self, before: WrappedKeys | None) -> tuple[X25519PrivateKey, ...]:
        present, *earlier = self._local_keys(before)
        if (self._state_dir / KEY_FILE).exists():
            # It was on the disk, so nothing new is encrypted for it.
            of_file = self._secrets.keys()[0]
            earlier = [of_file, *(k for k in earlier if k.public_key() != of_file.public_key())]
        return (present, *earlier)[:MAX_LOCAL_KEYS]

    def _local_keys(self, before: WrappedKeys | None) -> tuple[X25519PrivateKey, ...]:
        if before is not None:
            with contextlib.suppress(SecretUnreadable):
                return self._secrets.keys_on_tmpfs()  # They are there until the next boot.
            if self._can_unwrap(before):
                return before.keys_in(self._unwrap(before))
            if self._secrets.is_used:
                EventLog().error(
                    "secrets_lost",
                    cause="the TPM was cleared or replaced: set the node's own secrets again",
                )
        return (X25519PrivateKey.generate(),)

    def _wrap(self, keys: tuple[X25519PrivateKey, ...], *, is_needed: bool) -> WrappedKeys:
        public_key, raw = self._key.public_key(), b"".join(key.private_bytes_raw() for key in keys)
        wrapped = WrappedKeys(
            root=str(self._root),
            tpm_key_id=encryption_key_id(public_key),
            local_key_id=encryption_key_id(keys[0].public_key()),
            ciphertext=hpke_suite(public_key).encrypt(raw, public_key, _INFO).hex(),
        )
        if is_needed:  # By the TPM, to be sure that it can do so before the key file goes.
            write_durably(wrapped.file(self._state_dir), self._unwrap(wrapped), private=True)
        self._write(wrapped)
        return wrapped

    def _unwrap(self, wrapped: WrappedKeys) -> bytes:
        try:
            data = bytes.fromhex(wrapped.ciphertext)
            with _watched(self._key) as key:
                raw = bytes(hpke_suite(key.public_key()).decrypt(data, key, _INFO))
            wrapped.keys_in(raw)
        except (InvalidTag, ValueError) as error:
            raise SecretUnreadable(
                f"{self._state_dir / WRAPPED_FILE} is damaged: delete it, and set the node's own secrets again"
            ) from error
        return raw

    def _write(self, wrapped: WrappedKeys) -> None:
        data = json.dumps(asdict(wrapped)).encode()
        write_durably(self._state_dir / WRAPPED_FILE, data, private=True)
