"""Operations that use the TPM's secrets key. All of them block.

TPMs are slow, so the TPM decrypts each secret only once, on arrival, and unwraps the node's local keys once per boot.
Everything else uses the local keys on tmpfs (see `node_secrets`).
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

from souverix.node.host.secure_erase import erase
from souverix.node.logs import EventLog
from souverix.node.storage import tmpfs
from souverix.node.storage.node_secrets import (
    KEY_FILE,
    MAX_LOCAL_KEYS,
    WRAPPED_FILE,
    NodeSecrets,
    StoredSecrets,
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

#: Prevents two threads from each generating a local key.
_PREPARE_LOCK = threading.Lock()


class _WatchedKey(TpmKey):
    failure: TpmError | None = None

    def exchange(self, algorithm: ECDH, peer_public_key: EllipticCurvePublicKey) -> bytes:
        try:
            return super().exchange(algorithm, peer_public_key)
        except TpmError as error:
            self.failure = error
            raise


@contextlib.contextmanager
def _detect_tpm_failure(key: TpmKey) -> Iterator[TpmKey]:
    """Raises SecretNotDelivered if the TPM fails, which `cryptography`'s HPKE would report as a corrupt ciphertext."""
    watched = _WatchedKey(key.tpm, key.wrapped)
    try:
        yield watched
    finally:
        if watched.failure:
            raise SecretNotDelivered(f"waiting for the TPM to decrypt secrets: {watched.failure}")


class TpmSecrets:
    """The secrets of a node with the TPM key `key`. `setting` is the `secrets_directory` setting."""

    def __init__(self, state_dir: Path, setting: str, key: TpmKey) -> None:
        self._state_dir, self._key = state_dir, key
        self.device = key.tpm
        self._root = tmpfs.resolve_tmpfs_root(state_dir, setting)
        self._secrets = NodeSecrets(state_dir)

    def prepare(self, *, is_needed: bool) -> None:
        """Ensures that the local keys exist on disk only in TPM-wrapped form. If `is_needed`, unwraps them to tmpfs.

        Raises SecretUnreadable, OSError.
        """
        with _PREPARE_LOCK:
            self._prepare(is_needed=is_needed)

    def _prepare(self, *, is_needed: bool) -> None:
        if is_needed:
            # Do this first, so that a node without tmpfs fails before it loses access to its existing secrets.
            tmpfs.create_directory(tmpfs.tmpfs_subdirectory(self._root, self._state_dir))
        wrapped, key_file = self._secrets.read_wrapped_keys(), self._state_dir / KEY_FILE
        has_key_file = key_file.exists()
        if wrapped is None or has_key_file or not self._can_unwrap(wrapped):
            wrapped = self._wrap(self._keys_to_wrap(wrapped), is_needed=is_needed)
        if wrapped.root != str(self._root):
            wrapped = replace(wrapped, root=str(self._root))
            self._write(wrapped)
        # Rename before erasing, so that no reader sees a partly overwritten key, even after a crash.
        if has_key_file:
            key_file.replace(self._state_dir / f".{KEY_FILE}.moved")
            sync_directory(self._state_dir)
        for file in self._state_dir.glob(f".{KEY_FILE}.*"):
            erase(file)
        if is_needed and not wrapped.tmpfs_file(self._state_dir).exists():
            write_durably(wrapped.tmpfs_file(self._state_dir), self._unwrap(wrapped), private=True)

    def reencrypt_for_local_key(
        self, delivered: StoredSecrets
    ) -> tuple[dict[str, tuple[SecretPath, str]], dict[str, Exception]]:
        """Re-encrypts delivered secrets with the local key. Returns the results and the errors, both keyed by ID.

        A TPM failure is reported as SecretNotDelivered. Secrets that the node already stores do not use the TPM.
        """
        try:
            self.prepare(is_needed=True)
            stored = self._secrets.list_decryptable()
        except (OSError, SecretUnreadable) as error:
            return {}, dict.fromkeys(delivered, error)
        results = {
            secret_id: stored[secret_id]
            for secret_id in delivered
            if secret_id in stored and stored[secret_id][0] == delivered[secret_id][0]
        }
        errors: dict[str, Exception] = {}
        for secret_id in delivered.keys() - results.keys():
            field_path, ciphertext = delivered[secret_id]
            try:
                results[secret_id] = field_path, self._reencrypt(ciphertext, field_path)
            except SecretNotDelivered as error:
                return results, dict.fromkeys(delivered.keys() - results.keys(), error)
            except SecretUnreadable as error:
                errors[secret_id] = error
        return results, errors

    def _reencrypt(self, ciphertext: str, field_path: SecretPath) -> str:
        local_keys = self._secrets.keys()
        try:
            with _detect_tpm_failure(self._key) as key:
                value = decrypt_secrets(ciphertext, (key, *local_keys), field_path)
            return encrypt_secret(value, local_keys[0].public_key(), field_path)
        except ValueError as error:
            raise SecretUnreadable(
                f"secret {'.'.join(field_path)} is not a valid JSON value"
            ) from error

    def _can_unwrap(self, wrapped: WrappedKeys) -> bool:
        return wrapped.tpm_key_id == encryption_key_id(self._key.public_key())

    def _keys_to_wrap(self, previous: WrappedKeys | None) -> tuple[X25519PrivateKey, ...]:
        current_key, *older_keys = self._local_keys(previous)
        if (self._state_dir / KEY_FILE).exists():
            # This key has been on disk in plaintext, so keep it for decryption only.
            file_key = self._secrets.keys()[0]
            older_keys = [
                file_key,
                *(key for key in older_keys if key.public_key() != file_key.public_key()),
            ]
        return (current_key, *older_keys)[:MAX_LOCAL_KEYS]

    def _local_keys(self, previous: WrappedKeys | None) -> tuple[X25519PrivateKey, ...]:
        """Returns the existing local keys from tmpfs or the TPM, or generates a new key if they are unavailable."""
        if previous is not None:
            with contextlib.suppress(SecretUnreadable):
                return self._secrets.keys_on_tmpfs()  # Available until the next reboot.
            if self._can_unwrap(previous):
                return previous.parse_keys(self._unwrap(previous))
            if self._secrets.has_secrets:
                EventLog().error(
                    "secrets_lost",
                    cause="the TPM was cleared or replaced; set the node-specific secrets again",
                )
        return (X25519PrivateKey.generate(),)

    def _wrap(self, keys: tuple[X25519PrivateKey, ...], *, is_needed: bool) -> WrappedKeys:
        """Encrypts the local keys with the TPM key and writes them to disk."""
        public_key, raw = self._key.public_key(), b"".join(key.private_bytes_raw() for key in keys)
        wrapped = WrappedKeys(
            root=str(self._root),
            tpm_key_id=encryption_key_id(public_key),
            local_key_id=encryption_key_id(keys[0].public_key()),
            ciphertext=hpke_suite(public_key).encrypt(raw, public_key, _INFO).hex(),
        )
        # Unwrap with the TPM, to prove that this works before the key file is erased.
        if is_needed:
            write_durably(wrapped.tmpfs_file(self._state_dir), self._unwrap(wrapped), private=True)
        self._write(wrapped)
        return wrapped

    def _unwrap(self, wrapped: WrappedKeys) -> bytes:
        try:
            data = bytes.fromhex(wrapped.ciphertext)
            with _detect_tpm_failure(self._key) as key:
                raw = bytes(hpke_suite(key.public_key()).decrypt(data, key, _INFO))
            wrapped.parse_keys(raw)
        except (InvalidTag, ValueError) as error:
            raise SecretUnreadable(
                f"{self._state_dir / WRAPPED_FILE} is corrupt; delete the file and set the "
                "node-specific secrets again"
            ) from error
        return raw

    def _write(self, wrapped: WrappedKeys) -> None:
        data = json.dumps(asdict(wrapped)).encode()
        write_durably(self._state_dir / WRAPPED_FILE, data, private=True)
