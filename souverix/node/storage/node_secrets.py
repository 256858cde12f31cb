"""The node's key for secret values in its configurations, and what is done with it (docs/use/policies.md).

The key is a file in the state directory. The agent makes and publishes it. The process that updates components reads
it, so this module must not import gRPC, protobuf or asyncio.

With keys in a TPM, local keys on tmpfs take the place of that file. The agent puts them there (`tpm_secrets`).
"""

from __future__ import annotations

import base64
import json
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any
from urllib.parse import quote

import rfc8785

from souverix.node.storage.agent_files import AgentFiles
from souverix.node.storage.tmpfs import directory_in
from souverix.settings.declaration import from_table
from souverix.trust import secret_values
from souverix.trust.errors import SecretNotDelivered, SecretUnreadable, TrustError

if TYPE_CHECKING:
    from souverix.trust.documents import Json
    from souverix.trust.keys import EncryptionKey

KEY_FILE = "secrets.key"

WRAPPED_FILE = "secrets.wrapped"
"""Holds `WrappedKeys`. While `KEY_FILE` exists too, the node works as one without a TPM."""

MAX_LOCAL_KEYS = 16
"""Most keys in `WRAPPED_FILE`. Each move into the TPM adds one, and then the oldest goes."""

FIELDS_FILE = "secret-fields.json"
"""Names the fields that ever had secret values on this node. It shows none of these values."""

MAX_FIELDS_BYTES = 256 * 1024
"""Largest list of these fields: as large as a configuration. Then it starts over with the newest configuration."""

KEPT_FILE = "secrets.json"
"""The secrets that the node was sent, encrypted for its key: by id, the names of the field and the text."""

MAX_UNUSED_BYTES = 64 * 1024
"""How much is kept of the secrets that are no longer in use, to mask them in logs: about 300 passwords."""

MASK = "[secret]"

WITHHELD = "[withheld: secrets cannot be masked until the TPM answers]\n"

_DISK_INFO = b"souverix.local-files.v1"

MIN_MASKED_LINE = 8
"""A single line of a secret is masked from this many characters on. Shorter ones, such as "}", are everywhere."""

#: Secrets by id: the names of the field, and the value, encrypted for the node.
Kept = Mapping[str, tuple[secret_values.SecretPath, str]]


@dataclass(frozen=True, slots=True, kw_only=True)
class WrappedKeys:
    """The node's local keys, encrypted for the key in its TPM."""

    #: The agent's `secrets_directory`.
    root: str
    tpm_key_id: str
    local_key_id: str
    #: In hexadecimal. In clear, it has 32 bytes for each key, the present one first.
    ciphertext: str

    def file(self, state_dir: Path) -> Path:
        """Returns where the keys are in clear, on tmpfs."""
        return directory_in(Path(self.root), state_dir) / Path(f"{self.local_key_id}.keys").name

    def keys_in(self, raw: bytes) -> tuple[EncryptionKey, ...]:
        """Reads the keys in clear. Raises ValueError for others: after a boot, another user may have been first."""
        from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey

        size = secret_values.X25519_BYTES
        starts = range(0, len(raw), size)[:MAX_LOCAL_KEYS]
        keys = tuple(X25519PrivateKey.from_private_bytes(raw[at : at + size]) for at in starts)
        if not keys or secret_values.encryption_key_id(keys[0].public_key()) != self.local_key_id:
            raise ValueError("these are other keys")
        return keys


class NodeSecrets:
    """The secret values of the node with this state directory. Configurations are canonical JSON."""

    def __init__(self, state_dir: Path) -> None:
        self.state_dir = state_dir
        self._files = AgentFiles(state_dir)
        self._file = state_dir / KEY_FILE
        self._fields_file = state_dir / FIELDS_FILE

    @property
    def is_in_tpm(self) -> bool:
        """Whether the key is in a TPM. Then no secret may be on the disk in clear."""
        return (self.state_dir / WRAPPED_FILE).exists() and not self._file.exists()

    @property
    def is_used(self) -> bool:
        """Whether the node ever had a secret."""
        return self._fields_file.exists() or (self.state_dir / KEPT_FILE).exists()

    def wrapped(self) -> WrappedKeys | None:
        """Returns None if the key never was in a TPM. Raises SecretUnreadable."""
        try:
            return from_table(WrappedKeys, json.loads(self._files.read(WRAPPED_FILE)))
        except FileNotFoundError:
            return None
        except (OSError, ValueError, TypeError) as error:
            raise SecretUnreadable(
                f"{self.state_dir / WRAPPED_FILE} cannot be read: {error}; delete it, "
                "and set the node's own secrets again"
            ) from error

    def tmpfs_directory(self) -> Path | None:
        """Returns the agent's directory on tmpfs; None if the key never was in a TPM. Raises SecretUnreadable."""
        wrapped = self.wrapped()
        return wrapped.file(self.state_dir).parent if wrapped else None

    def keys(self) -> tuple[EncryptionKey, ...]:
        """Returns the keys that need no TPM, the present one first.

        Raises SecretUnreadable; SecretNotDelivered if the TPM has not decrypted them since the boot.
        """
        if self.is_in_tpm:
            return self.keys_on_tmpfs()
        key = self._key()
        try:
            return key, *self.keys_on_tmpfs()
        except SecretUnreadable:
            return (key,)

    def keys_on_tmpfs(self) -> tuple[EncryptionKey, ...]:
        """Returns the keys of `WRAPPED_FILE`. Raises SecretUnreadable; SecretNotDelivered if they are not on tmpfs."""
        if (wrapped := self.wrapped()) is None:
            raise SecretUnreadable(f"{self.state_dir / WRAPPED_FILE} is missing")
        file = wrapped.file(self.state_dir)
        try:
            return wrapped.keys_in(AgentFiles(Path(wrapped.root), file.parent.name).read(file.name))
        except (OSError, ValueError) as error:
            raise SecretNotDelivered(
                "the secrets wait for the TPM; if this lasts, see secrets_key_unavailable in the agent's log"
            ) from error

    def for_disk(self, value: object) -> str:
        """Encrypts a JSON value for this node. It is no secret of any configuration. Raises SecretUnreadable."""
        plain = json.dumps(value).encode()
        plain += b" " * (-len(plain) % secret_values.BLOCK_BYTES)
        data = secret_values.hpke_suite().encrypt(plain, self.keys()[0].public_key(), _DISK_INFO)
        return base64.b64encode(data).decode()

    def from_disk(self, text: str) -> Any:
        """Decrypts a result of `for_disk`. Raises SecretUnreadable."""
        from cryptography.exceptions import InvalidTag

        for key in self.keys():
            with suppress(InvalidTag, ValueError):
                data = base64.b64decode(text)
                return json.loads(secret_values.hpke_suite().decrypt(data, key, _DISK_INFO))
        raise SecretUnreadable("it is damaged, or the TPM was cleared or replaced")

    def decrypted(self, config: str) -> str:
        """The configuration with its secret values in clear. Raises SecretUnreadable, OSError."""
        if secret_values.PREFIX not in config:
            return config
        try:
            readable = secret_values.decrypt_secrets(
                _read(config), self.keys(), (), self._delivered()
            )
        except SecretUnreadable as error:
            if isinstance(error, SecretNotDelivered) or self.wrapped() is None:
                raise
            if not self.is_in_tpm:
                raise SecretNotDelivered(
                    "the node no longer uses the keys in its TPM: start it with their certificate, or set its own "
                    "secrets again"
                ) from error
            # The agent hands over only what it has decrypted, so the local key is another one since.
            raise SecretUnreadable(
                "the node's own secrets were lost when its TPM was cleared or replaced: set them again"
            ) from error
        self._secret_fields([config])
        return _canonical(readable)

    def hidden(self, config: str, declared: Iterable[str]) -> str:
        """The configuration as it may leave the node: with its secret values encrypted.

        `declared` are the configurations from which it can come, the likeliest first. Empty ones are ignored.

        Raises SecretUnreadable if the node's key, or the list of secret fields, cannot be read, and OSError.
        """
        known = list(dict.fromkeys(filter(None, declared)))
        fields = self._secret_fields(known) if config else {}
        if not fields or fields.keys().isdisjoint(json.loads(config)):
            return config
        return _canonical(
            secret_values.conceal_secrets(
                _read(config), fields, [*map(_read, known)], self.keys(), (), self._delivered()
            )
        )

    def keep(self, sent: Kept, in_use: Callable[[], Iterable[str]]) -> None:
        """Stores secrets that the node was sent. Only the agent calls it. Raises OSError.

        `in_use` returns the configurations that the node has, or may go back to. Their secrets stay.
        """
        kept = self._kept()
        if sent.items() <= kept.items():
            return
        used = {
            secret_values.compute_secret_id(text)
            for config in filter(None, in_use())
            for _, text in secret_values.iter_secrets(_read(config))
        }
        newest_first, room_bytes = dict(sent), MAX_UNUSED_BYTES
        for secret_id, entry in kept.items():
            if secret_id not in sent:
                room_bytes -= 0 if secret_id in used else len(json.dumps(entry))
                if secret_id in used or room_bytes >= 0:
                    newest_first[secret_id] = entry
        self._files.write(KEPT_FILE, json.dumps(newest_first).encode())

    def masked(self, text: str) -> str:
        """What a program has printed, without the secrets that the node keeps and can decrypt."""
        return self.masker()(text) if text else text

    def masker(self) -> Callable[[str], str]:
        """Returns `masked` for the present secrets, which it decrypts only once."""
        forms: set[str] = set()
        kept = self._kept()
        try:
            keys = self.keys() if kept else ()
        except SecretUnreadable:
            return (lambda _: WITHHELD) if self.is_in_tpm else str
        for names, text in kept.values():
            with suppress(SecretUnreadable):
                forms.update(_forms_of(secret_values.decrypt_secrets(text, keys, names)))

        def mask(text: str) -> str:
            for form in sorted(filter(None, forms), key=len, reverse=True):
                text = MASK.join(part.replace(form, MASK) for part in text.split(MASK))
            return text

        return mask

    def _kept(self) -> Kept:
        """A damaged file counts as empty: the next configuration replaces it."""
        try:
            found = json.loads(self._files.read(KEPT_FILE))
            return {
                key: (tuple(map(str, names)), str(text)) for key, (names, text) in found.items()
            }
        except (OSError, ValueError, TypeError, AttributeError):
            return {}

    def _delivered(self) -> dict[str, str]:
        return {each: text for each, (_, text) in self.readable().items()}

    def readable(self) -> Kept:
        """Returns the kept secrets that are encrypted for one of `keys`. Raises SecretUnreadable."""
        ids = (secret_values.encryption_key_id(each.public_key()) for each in self.keys())
        starts = tuple(secret_values.PREFIX + each for each in ids)
        return {each: entry for each, entry in self._kept().items() if entry[1].startswith(starts)}

    def _secret_fields(self, declared: Iterable[str]) -> secret_values.SecretFields:
        """The fields that are secret in these configurations, or ever were in earlier ones. They are written down, so
        that a value stays secret when nobody declares it any more.
        """
        known = self._known_fields()
        fields: secret_values.SecretFields = {}
        for config in declared:
            if secret_values.PREFIX in config:
                found = secret_values.fields_with_secrets(_read(config))
                fields = secret_values.merge_secret_fields(fields, found or {})
        both = secret_values.merge_secret_fields(known, fields)
        if both != known:
            if len(json.dumps(both)) > MAX_FIELDS_BYTES:
                both = fields
            self._files.write(FIELDS_FILE, json.dumps(both).encode())
        return both

    def _known_fields(self) -> secret_values.SecretFields:
        try:
            fields: secret_values.SecretFields = json.loads(self._files.read(FIELDS_FILE))
        except FileNotFoundError:
            return {}
        except (OSError, ValueError) as error:
            raise SecretUnreadable(
                f"{self._fields_file} cannot be read, so it is not known what is secret: {error}; delete it, and set "
                "the node's secrets again"
            ) from error
        return fields

    def key_id(self) -> str:
        """The id of the node's key; empty if it has none yet. Raises SecretUnreadable."""
        if self.is_in_tpm and (wrapped := self.wrapped()):
            return wrapped.tpm_key_id
        return (
            secret_values.encryption_key_id(self._key().public_key()) if self._file.exists() else ""
        )

    def read_or_make_key(self) -> EncryptionKey:
        """The node's private key. Raises TrustError if it can be neither read nor written."""
        from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey

        from souverix.trust.files import write_file
        from souverix.trust.keys import to_pem

        if not self._file.exists():
            write_file(self._file, to_pem(X25519PrivateKey.generate()), private=True)
        return self._key()

    def _key(self) -> EncryptionKey:
        # Imported here, because the process that updates components rarely needs it.
        from souverix.trust.keys import read_encryption_key

        try:
            return read_encryption_key(self._files.read(KEY_FILE))
        except (OSError, TrustError) as error:
            raise SecretUnreadable(
                f"the node's key for secrets cannot be read: {error}; to get another one, move {self._file} away, "
                "restart the agent, and set the secrets again"
            ) from error


def _forms_of(value: Json) -> Iterator[str]:
    """Yields a secret as programs print it: plain, in JSON, in a URL, in base64, or one of its lines."""
    text = value if isinstance(value, str) else _canonical(value)
    raw = text.encode(errors="replace")
    yield from (text.strip(), quote(raw, safe=""), base64.b64encode(raw).decode())
    yield from (json.dumps(text, ensure_ascii=each)[1:-1] for each in (True, False))
    yield from (line for line in map(str.strip, text.splitlines()) if len(line) >= MIN_MASKED_LINE)


def _read(config: str) -> Json:
    document: Json = json.loads(config, parse_int=float)
    return document


def _canonical(document: Json) -> str:
    return rfc8785.dumps(document).decode()
