"""Operations that use the TPM's secrets key. All of them block.

TPMs are slow, so the TPM decrypts each secret only once, on arrival, and unwraps the node's local keys once per boot.
Everything else uses the local keys on tmpfs (see `node_secrets`).
"""

import contextlib
import json
import threading
from collections.abc import Iterator
from dataclasses import asdict, replace
from pathlib import Path

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.asymmetric.ec import ECDH, EllipticCurvePublicKey
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey

from souverix.files import sync_directory, write_durably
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
from souverix.trust.errors import SecretNotDelivered, SecretUnreadable
from souverix.trust.secret_values import SecretPath, decrypt_secrets, encrypt_secret, encryption_key_id, hpke_suite

_HPKE_INFO = b"souverix.local-keys.v1"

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
    watched_key = _WatchedKey(key.tpm, key.wrapped)
    try:
        yield watched_key
    finally:
        if watched_key.failure:
            raise SecretNotDelivered(f"waiting for the TPM to decrypt secrets: {watched_key.failure}")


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
        wrapped_keys, key_file = self._secrets.read_wrapped_keys(), self._state_dir / KEY_FILE
        has_key_file = key_file.exists()
        if wrapped_keys is None or has_key_file or not self._can_unwrap(wrapped_keys):
            wrapped_keys = self._wrap(self._get_keys_to_wrap(wrapped_keys), is_needed=is_needed)
        if wrapped_keys.root != str(self._root):
            wrapped_keys = replace(wrapped_keys, root=str(self._root))
            self._write(wrapped_keys)
        # Rename before erasing, so that no reader sees a partly overwritten key, even after a crash.
        if has_key_file:
            key_file.replace(self._state_dir / f".{KEY_FILE}.moved")
            sync_directory(self._state_dir)
        for file in self._state_dir.glob(f".{KEY_FILE}.*"):
            erase(file)
        if is_needed and not wrapped_keys.tmpfs_file(self._state_dir).exists():
            write_durably(wrapped_keys.tmpfs_file(self._state_dir), self._unwrap(wrapped_keys), private=True)

    def reencrypt_for_local_key(
        self, delivered_secrets: StoredSecrets
    ) -> tuple[dict[str, tuple[SecretPath, str]], dict[str, Exception]]:
        """Re-encrypts delivered secrets with the local key. Returns the results and the errors, both keyed by ID.

        A TPM failure is reported as SecretNotDelivered. Secrets that the node already stores do not use the TPM.
        """
        try:
            self.prepare(is_needed=True)
            stored_secrets = self._secrets.list_decryptable()
        except (OSError, SecretUnreadable) as error:
            return {}, dict.fromkeys(delivered_secrets, error)
        results = {
            secret_id: stored_secrets[secret_id]
            for secret_id in delivered_secrets
            if secret_id in stored_secrets and stored_secrets[secret_id][0] == delivered_secrets[secret_id][0]
        }
        errors: dict[str, Exception] = {}
        for secret_id in delivered_secrets.keys() - results.keys():
            field_path, ciphertext = delivered_secrets[secret_id]
            try:
                results[secret_id] = field_path, self._reencrypt(ciphertext, field_path)
            except SecretNotDelivered as error:
                return results, dict.fromkeys(delivered_secrets.keys() - results.keys(), error)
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
            raise SecretUnreadable(f"secret {'.'.join(field_path)} is not a valid JSON value") from error

    def _can_unwrap(self, wrapped_keys: WrappedKeys) -> bool:
        return wrapped_keys.tpm_key_id == encryption_key_id(self._key.public_key())

    def _get_keys_to_wrap(self, previous_keys: WrappedKeys | None) -> tuple[X25519PrivateKey, ...]:
        current_key, *older_keys = self._local_keys(previous_keys)
        if (self._state_dir / KEY_FILE).exists():
            # This key has been on disk in plaintext, so keep it for decryption only.
            file_key = self._secrets.keys()[0]
            older_keys = [file_key, *(key for key in older_keys if key.public_key() != file_key.public_key())]
        return (current_key, *older_keys)[:MAX_LOCAL_KEYS]

    def _local_keys(self, previous_keys: WrappedKeys | None) -> tuple[X25519PrivateKey, ...]:
        """Returns the existing local keys from tmpfs or the TPM, or generates a new key if they are unavailable."""
        if previous_keys is not None:
            with contextlib.suppress(SecretUnreadable):
                return self._secrets.read_keys_on_tmpfs()  # Available until the next reboot.
            if self._can_unwrap(previous_keys):
                return previous_keys.parse_keys(self._unwrap(previous_keys))
            if self._secrets.has_secrets:
                EventLog().error(
                    "secrets_lost", cause="the TPM was cleared or replaced; set the node-specific secrets again"
                )
        return (X25519PrivateKey.generate(),)

    def _wrap(self, keys: tuple[X25519PrivateKey, ...], *, is_needed: bool) -> WrappedKeys:
        """Encrypts the local keys with the TPM key and writes them to disk."""
        public_key, key_bytes = self._key.public_key(), b"".join(key.private_bytes_raw() for key in keys)
        wrapped_keys = WrappedKeys(
            root=str(self._root),
            tpm_key_id=encryption_key_id(public_key),
            local_key_id=encryption_key_id(keys[0].public_key()),
            ciphertext=hpke_suite(public_key).encrypt(key_bytes, public_key, _HPKE_INFO).hex(),
        )
        # Unwrap with the TPM, to prove that this works before the key file is erased.
        if is_needed:
            write_durably(wrapped_keys.tmpfs_file(self._state_dir), self._unwrap(wrapped_keys), private=True)
        self._write(wrapped_keys)
        return wrapped_keys

    def _unwrap(self, wrapped_keys: WrappedKeys) -> bytes:
        try:
            data = bytes.fromhex(wrapped_keys.ciphertext)
            with _detect_tpm_failure(self._key) as key:
                key_bytes = bytes(hpke_suite(key.public_key()).decrypt(data, key, _HPKE_INFO))
            wrapped_keys.parse_keys(key_bytes)
        except (InvalidTag, ValueError) as error:
            raise SecretUnreadable(
                f"{self._state_dir / WRAPPED_FILE} is corrupt; delete the file and set the node-specific secrets again"
            ) from error
        return key_bytes

    def _write(self, wrapped_keys: WrappedKeys) -> None:
        data = json.dumps(asdict(wrapped_keys)).encode()
        write_durably(self._state_dir / WRAPPED_FILE, data, private=True)
