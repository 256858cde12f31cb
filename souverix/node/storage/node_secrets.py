"""Decrypts, re-encrypts and masks the secrets in a node's configurations (docs/use/secrets.md).

The secrets key is a file in the state directory. The agent generates it and publishes the public key. The updater
service also reads it, so this module must not import gRPC, protobuf or asyncio.

If the node's keys are in a TPM, the agent replaces that file with local keys on tmpfs (see `tpm_secrets`).
"""

import base64
import json
import math
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from urllib.parse import quote

import rfc8785
lazy from cryptography.exceptions import InvalidTag
lazy from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey

from souverix.files import sync_directory
from souverix.node.storage.agent_files import AgentFiles
from souverix.node.storage.tmpfs import tmpfs_subdirectory
from souverix.settings.escaping import escape_for_env_file, escape_for_shell
from souverix.settings.stored import from_stored_table
from souverix.trust import secret_values
from souverix.trust.errors import SecretNotDelivered, SecretUnreadable, TrustError
lazy from souverix.trust.documents import Json
lazy from souverix.trust.files import write_file

# Imported lazily, because the updater service rarely needs it.
lazy from souverix.trust.keys import EncryptionKey, read_encryption_key, to_pem

KEY_FILE = "secrets.key"

_OFFERED_KEY_FILE = f".{KEY_FILE}.offered"
"""The future `KEY_FILE` of a TPM-backed node with a file-based certificate. `tpm_secrets` erases it if it is unused."""

WRAPPED_FILE = "secrets.wrapped"
"""The file that stores `WrappedKeys`. As long as `KEY_FILE` also exists, the node behaves as if it had no TPM."""

MAX_LOCAL_KEYS = 16
"""Maximum number of keys in `WRAPPED_FILE`. Each switch to TPM keys adds one; at the limit the oldest is dropped."""

FIELDS_FILE = "secret-fields.json"
"""The file that lists every field that has ever held a secret on this node. It contains no secret values."""

MAX_FIELDS_BYTES = 256 * 1024
"""Maximum size of the secret field list. At the limit, the list is reset to the latest configuration's fields."""

SECRETS_FILE = "secrets.json"
"""The file that stores the secrets delivered to the node. It maps each secret ID to a field path and ciphertext."""

MAX_UNUSED_BYTES = 64 * 1024
"""Space for unused secrets, which are retained so that they can still be masked in logs: about 300 passwords."""

MASK = "[secret]"

WITHHELD = "[withheld: secrets cannot be masked until the TPM responds]\n"

_DISK_INFO = b"souverix.local-files.v1"

MIN_FRAGMENT_CHARS = 8
"""Minimum length of a partial match, such as one line of a secret. Shorter strings, such as "}", are too common."""

#: Maps each secret ID to its field path and its value, encrypted for the node.
StoredSecrets = Mapping[str, tuple[secret_values.SecretPath, str]]


@dataclass(frozen=True, slots=True, kw_only=True)
class WrappedKeys:
    """The node's local keys, encrypted with its TPM key."""

    #: The agent's `secrets_directory`.
    root: str
    tpm_key_id: str
    local_key_id: str
    #: Hex-encoded. The plaintext has 32 bytes per key, with the current key first.
    ciphertext: str

    def tmpfs_file(self, state_dir: Path) -> Path:
        """Returns the tmpfs path of the plaintext keys."""
        return tmpfs_subdirectory(Path(self.root), state_dir) / Path(f"{self.local_key_id}.keys").name

    def parse_keys(self, key_bytes: bytes) -> tuple[EncryptionKey, ...]:
        """Parses the plaintext keys.

        Raises ValueError if they are not the expected keys, because another user could create the tmpfs file first
        after a reboot.
        """
        key_size = secret_values.X25519_BYTES
        offsets = range(0, len(key_bytes), key_size)[:MAX_LOCAL_KEYS]
        keys = tuple(X25519PrivateKey.from_private_bytes(key_bytes[offset : offset + key_size]) for offset in offsets)
        if not keys or secret_values.encryption_key_id(keys[0].public_key()) != self.local_key_id:
            raise ValueError("the keys do not match the expected key ID")
        return keys


class NodeSecrets:
    """The secrets of the node that uses a state directory. Configurations are passed as canonical JSON."""

    def __init__(self, state_dir: Path) -> None:
        self.state_dir = state_dir
        self._files = AgentFiles(state_dir)
        self._file = state_dir / KEY_FILE
        self._fields_file = state_dir / FIELDS_FILE

    @property
    def is_in_tpm(self) -> bool:
        """Whether the secrets key is protected by a TPM, in which case no plaintext secret may be written to disk."""
        return (self.state_dir / WRAPPED_FILE).exists() and not self._file.exists()

    @property
    def has_secrets(self) -> bool:
        """Whether the node has ever had a secret."""
        return self._fields_file.exists() or (self.state_dir / SECRETS_FILE).exists()

    def read_wrapped_keys(self) -> WrappedKeys | None:
        """Returns the TPM-wrapped keys, or None if the node has never used a TPM. Raises SecretUnreadable."""
        try:
            return from_stored_table(WrappedKeys, json.loads(self._files.read(WRAPPED_FILE)))
        except FileNotFoundError:
            return None
        except (OSError, ValueError, TypeError) as error:
            raise SecretUnreadable(
                f"cannot read {self.state_dir / WRAPPED_FILE}: {error}; delete the file and set the "
                "node-specific secrets again"
            ) from error

    def tmpfs_directory(self) -> Path | None:
        """Returns the agent's tmpfs directory, or None if the node has never used a TPM. Raises SecretUnreadable."""
        wrapped_keys = self.read_wrapped_keys()
        return wrapped_keys.tmpfs_file(self.state_dir).parent if wrapped_keys else None

    def keys(self) -> tuple[EncryptionKey, ...]:
        """Returns the local decryption keys, with the current key first.

        Raises SecretUnreadable, or SecretNotDelivered if the TPM has not unwrapped the keys since the last boot.
        """
        if self.is_in_tpm:
            return self.read_keys_on_tmpfs()
        key = self._read_key()
        try:
            return key, *self.read_keys_on_tmpfs()
        except SecretUnreadable:
            return (key,)

    def read_keys_on_tmpfs(self) -> tuple[EncryptionKey, ...]:
        """Reads the unwrapped keys from tmpfs. Raises SecretUnreadable, or SecretNotDelivered if they are missing."""
        if (wrapped_keys := self.read_wrapped_keys()) is None:
            raise SecretUnreadable(f"{self.state_dir / WRAPPED_FILE} is missing")
        file = wrapped_keys.tmpfs_file(self.state_dir)
        try:
            return wrapped_keys.parse_keys(AgentFiles(Path(wrapped_keys.root), file.parent.name).read(file.name))
        except (OSError, ValueError) as error:
            raise SecretNotDelivered(
                "waiting for the TPM to decrypt secrets; if this persists, look for "
                "secrets_key_unavailable in the agent's log"
            ) from error

    def encrypt_local(self, value: object) -> str:
        """Encrypts a JSON value for local storage. The result is not valid as a configuration secret.

        Raises SecretUnreadable.
        """
        plaintext = json.dumps(value).encode()
        plaintext += b" " * (-len(plaintext) % secret_values.BLOCK_BYTES)
        data = secret_values.hpke_suite().encrypt(plaintext, self.keys()[0].public_key(), _DISK_INFO)
        return base64.b64encode(data).decode()

    def decrypt_local(self, text: str) -> Any:
        """Decrypts a value encrypted with `encrypt_local`. Raises SecretUnreadable."""
        for key in self.keys():
            with suppress(InvalidTag, ValueError):
                data = base64.b64decode(text)
                return json.loads(secret_values.hpke_suite().decrypt(data, key, _DISK_INFO))
        raise SecretUnreadable("the data is corrupt, or the TPM was cleared or replaced")

    def decrypt_config(self, config: str) -> str:
        """Returns the configuration with its secrets decrypted. Raises SecretUnreadable, OSError."""
        if secret_values.PREFIX not in config:
            return config
        try:
            plaintext = secret_values.decrypt_secrets(_parse_json(config), self.keys(), (), self._ciphertexts_by_id())
        except SecretUnreadable as error:
            if isinstance(error, SecretNotDelivered) or self.read_wrapped_keys() is None:
                raise
            if not self.is_in_tpm:
                raise SecretNotDelivered(
                    "the secrets were encrypted for TPM keys that the node no longer uses; start the "
                    "agent with the TPM certificate, or set the node-specific secrets again"
                ) from error
            # The agent forwards only configurations that it could decrypt, so the local key must have changed since.
            raise SecretUnreadable(
                "the node-specific secrets were lost when the TPM was cleared or replaced; set them again"
            ) from error
        self._secret_fields([config])
        return _to_canonical_json(plaintext)

    def encrypt_config(self, config: str, declared_configs: Iterable[str]) -> str:
        """Returns the configuration with its secrets encrypted, so that it can be reported.

        `declared_configs` lists the declared configurations that it may derive from, most likely first. Empty
        strings are ignored. Raises OSError, or SecretUnreadable if the secrets key or the secret field list
        cannot be read.
        """
        candidates = list(dict.fromkeys(filter(None, declared_configs)))
        fields = self._secret_fields(candidates) if config else {}
        config = self._encrypt_fields(config, fields, candidates)
        if not fields or config in candidates:
            return config
        # The application may have copied a secret to another field, such as a connection URL.
        copies = _find_copies(_parse_json(config), self._decrypt_strings(candidates))
        return self._encrypt_fields(config, copies or {}, candidates)

    def _encrypt_fields(self, config: str, fields: secret_values.SecretFields, candidates: Iterable[str]) -> str:
        if not fields or fields.keys().isdisjoint(json.loads(config)):
            return config
        return _to_canonical_json(
            secret_values.conceal_secrets(
                _parse_json(config), fields, [*map(_parse_json, candidates)], self.keys(), (), self._ciphertexts_by_id()
            )
        )

    def _decrypt_strings(self, configs: Iterable[str]) -> set[str]:
        """Returns the non-empty strings among the configurations' secrets, as far as the node can decrypt them."""
        strings = set()
        for path, text in {entry for config in configs for entry in secret_values.iter_secrets(_parse_json(config))}:
            with suppress(SecretUnreadable):
                value = secret_values.decrypt_secrets(text, self.keys(), path, self._ciphertexts_by_id())
                if value and isinstance(value, str):
                    strings.add(value)
        return strings

    def store(self, delivered_secrets: StoredSecrets, in_use: Callable[[], Iterable[str]]) -> None:
        """Stores secrets delivered to the node. Only the agent calls this method. Raises OSError.

        `in_use` returns the current configurations and rollback targets, whose secrets are never evicted.
        """
        stored_secrets = self._read_stored()
        if delivered_secrets.items() <= stored_secrets.items():
            return
        used_ids = {
            secret_values.compute_secret_id(text)
            for config in filter(None, in_use())
            for _, text in secret_values.iter_secrets(_parse_json(config))
        }
        newest_first, remaining_bytes = dict(delivered_secrets), MAX_UNUSED_BYTES
        for secret_id, entry in stored_secrets.items():
            if secret_id not in delivered_secrets:
                remaining_bytes -= 0 if secret_id in used_ids else len(json.dumps(entry))
                if secret_id in used_ids or remaining_bytes >= 0:
                    newest_first[secret_id] = entry
        self._files.write(SECRETS_FILE, json.dumps(newest_first).encode())

    def mask(self, text: str) -> str:
        """Masks every stored secret that the node can decrypt in `text`, such as a process's output."""
        return self.create_masker()(text) if text else text

    def create_masker(self) -> Callable[[str], str]:
        """Returns a reusable masking function for the current secrets, which are decrypted only once."""
        secret_strings = self.list_printed_forms()
        if secret_strings is None:
            return lambda _: WITHHELD

        def mask(text: str) -> str:
            for secret_string in sorted(filter(None, secret_strings), key=len, reverse=True):
                text = MASK.join(part.replace(secret_string, MASK) for part in text.split(MASK))
            return text

        return mask

    def list_printed_forms(self) -> set[str] | None:
        """Returns the strings to mask, or None if they are unknown until the TPM responds."""
        secret_strings: set[str] = set()
        stored_secrets = self._read_stored()
        try:
            keys = self.keys() if stored_secrets else ()
        except SecretUnreadable:
            return None if self.is_in_tpm else secret_strings
        for field_path, text in stored_secrets.values():
            with suppress(SecretUnreadable):
                secret_strings.update(_printed_forms(secret_values.decrypt_secrets(text, keys, field_path)))
        return secret_strings

    def _read_stored(self) -> StoredSecrets:
        """Reads the stored secrets. A corrupt file is treated as empty and is replaced with the next configuration."""
        try:
            entries = json.loads(self._files.read(SECRETS_FILE))
            return {key: (tuple(map(str, field_path)), str(text)) for key, (field_path, text) in entries.items()}
        except OSError, ValueError, TypeError, AttributeError:
            return {}

    def _ciphertexts_by_id(self) -> dict[str, str]:
        return {secret_id: text for secret_id, (_, text) in self.list_decryptable().items()}

    def list_decryptable(self) -> StoredSecrets:
        """Returns the stored secrets that are encrypted for one of the local keys. Raises SecretUnreadable."""
        ids = (secret_values.encryption_key_id(key.public_key()) for key in self.keys())
        prefixes = tuple(secret_values.PREFIX + key_id for key_id in ids)
        return {secret_id: entry for secret_id, entry in self._read_stored().items() if entry[1].startswith(prefixes)}

    def _secret_fields(self, declared_configs: Iterable[str]) -> secret_values.SecretFields:
        """Returns the fields that are secret in these configurations or any earlier configuration.

        The list is persisted, so that a value stays secret after it is no longer declared.
        """
        known_fields = self._get_known_fields()
        fields: secret_values.SecretFields = {}
        for config in declared_configs:
            if secret_values.PREFIX in config:
                config_fields = secret_values.fields_with_secrets(_parse_json(config))
                fields = secret_values.merge_secret_fields(fields, config_fields or {})
        all_fields = secret_values.merge_secret_fields(known_fields, fields)
        if all_fields != known_fields:
            if len(json.dumps(all_fields)) > MAX_FIELDS_BYTES:
                all_fields = fields
            self._files.write(FIELDS_FILE, json.dumps(all_fields).encode())
        return all_fields

    def _get_known_fields(self) -> secret_values.SecretFields:
        try:
            fields: secret_values.SecretFields = json.loads(self._files.read(FIELDS_FILE))
        except FileNotFoundError:
            return {}
        except (OSError, ValueError) as error:
            raise SecretUnreadable(
                f"cannot read the secret field list {self._fields_file}: {error}; delete the file and "
                "set the node's secrets again"
            ) from error
        return fields

    def key_id(self) -> str:
        """Returns the ID of the node's secrets key, or "" if there is no key yet. Raises SecretUnreadable."""
        if self.is_in_tpm and (wrapped_keys := self.read_wrapped_keys()):
            return wrapped_keys.tpm_key_id
        return secret_values.encryption_key_id(self._read_key().public_key()) if self._file.exists() else ""

    def load_or_create_key(self) -> EncryptionKey:
        """Returns the node's private secrets key, generating it if necessary. Raises TrustError on failure."""
        return self._load_or_create(KEY_FILE)

    def offer_key(self) -> EncryptionKey:
        """Returns the key that an agent with a file-based certificate offers to its controller. Raises TrustError.

        A TPM-backed node does not use the key until `accept_offered_key`, because an outdated certificate, which the
        controller will reject, must not move the node's secrets to disk.
        """
        return self._load_or_create(_OFFERED_KEY_FILE) if self.is_in_tpm else self.load_or_create_key()

    def accept_offered_key(self) -> None:
        """Switches from the TPM to the key from `offer_key`, if there is one. Raises OSError."""
        with suppress(FileNotFoundError):
            (self.state_dir / _OFFERED_KEY_FILE).replace(self._file)
            sync_directory(self.state_dir)

    def _load_or_create(self, name: str) -> EncryptionKey:
        if not (file := self.state_dir / name).exists():
            write_file(file, to_pem(X25519PrivateKey.generate()), private=True)
        return self._read_key(name)

    def _read_key(self, name: str = KEY_FILE) -> EncryptionKey:
        try:
            return read_encryption_key(self._files.read(name))
        except (OSError, TrustError) as error:
            raise SecretUnreadable(
                f"cannot read the node's secrets key: {error}; to generate a new key, move "
                f"{self.state_dir / name} aside, restart the agent and set the secrets again"
            ) from error


def _find_copies(value: Json, secrets: set[str]) -> secret_values.SecretFields | None:
    """Returns the tree of plaintext fields that contain any of `secrets`, or None if there are none."""
    if isinstance(value, dict):
        subtrees = {name: _find_copies(child, secrets) for name, child in value.items()}
        return {name: subtree for name, subtree in subtrees.items() if subtree is not None} or None
    if secret_values.has_secrets(value):
        return None
    if isinstance(value, list):
        return {} if any(_find_copies(item, secrets) is not None for item in value) else None
    forms = (form for secret in secrets for form in _printed_forms(secret) if len(form) >= MIN_FRAGMENT_CHARS)
    return {} if isinstance(value, str) and (value in secrets or any(form in value for form in forms)) else None


def _base64_fragments(secret: bytes) -> Iterator[str]:
    """Yields the base64 of a secret within a longer text, such as "user:SECRET", for each of the three alignments."""
    for offset in range(3):
        # A character encodes six bits. Omit the characters that share bits with the surrounding text.
        start, end = math.ceil(offset * 8 / 6), (offset + len(secret)) * 8 // 6
        if end - start >= MIN_FRAGMENT_CHARS:
            yield base64.b64encode(bytes(offset) + secret)[start:end].decode()


def _printed_forms(value: Json) -> Iterator[str]:
    """Yields the forms in which a secret may be printed: verbatim, URL-encoded, base64, escaped and line by line."""
    text = value if isinstance(value, str) else _to_canonical_json(value)
    secret_bytes = text.encode(errors="replace")
    yield from (quote(secret_bytes, safe=""), base64.b64encode(secret_bytes).decode(), *_base64_fragments(secret_bytes))
    yield from (json.dumps(text, ensure_ascii=ascii_only)[1:-1] for ascii_only in (True, False))
    for form in (text, escape_for_env_file(text), escape_for_shell(text)):
        yield form.strip()
        yield from (line for line in map(str.strip, form.splitlines()) if len(line) >= MIN_FRAGMENT_CHARS)


def _parse_json(config: str) -> Json:
    document: Json = json.loads(config, parse_int=float)
    return document


def _to_canonical_json(document: Json) -> str:
    return rfc8785.dumps(document).decode()
