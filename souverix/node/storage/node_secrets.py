"""The node's key for secret values in its configurations, and what is done with it (docs/how-to/use-secrets.md).

The key is a file in the state directory. The agent makes and publishes it. The process that updates components reads
it, so this module must not import gRPC, protobuf or asyncio.
"""

from __future__ import annotations

import json
from collections.abc import Iterable
from pathlib import Path
from typing import TYPE_CHECKING

import rfc8785

from souverix.node.storage.agent_files import AgentFiles
from souverix.trust import secret_values
from souverix.trust.errors import SecretUnreadable, TrustError

if TYPE_CHECKING:
    from souverix.trust.documents import Json
    from souverix.trust.keys import EncryptionKey

KEY_FILE = "secrets.key"

FIELDS_FILE = "secret-fields.json"
"""Names the fields that ever had secret values on this node. It shows none of these values."""

MAX_FIELDS_BYTES = 256 * 1024
"""Largest list of these fields: as large as a configuration. Then it starts over with the newest configuration."""


class NodeSecrets:
    """The secret values of the node with this state directory. Configurations are canonical JSON."""

    def __init__(self, state_dir: Path) -> None:
        self._files = AgentFiles(state_dir)
        self._file = state_dir / KEY_FILE
        self._fields_file = state_dir / FIELDS_FILE

    def decrypted(self, config: str) -> str:
        """The configuration with its secret values in clear. Raises SecretUnreadable, OSError."""
        if secret_values.PREFIX not in config:
            return config
        readable = secret_values.decrypted(_read(config), self._key())
        self._secret_fields([config])
        return _canonical(readable)

    def hidden(self, config: str, declared: Iterable[str]) -> str:
        """The configuration as it may leave the node: with its secret values encrypted.

        `declared` are the configurations from which it can come, the likeliest first. Empty ones are ignored.

        Raises SecretUnreadable if the node's key, or the list of secret fields, cannot be read, and OSError.
        """
        known = list(dict.fromkeys(filter(None, declared)))
        fields = self._secret_fields(known) if config else {}
        if not fields:
            return config
        return _canonical(
            secret_values.hidden(_read(config), fields, [*map(_read, known)], self._key())
        )

    def _secret_fields(self, declared: Iterable[str]) -> secret_values.Fields:
        """The fields that are secret in these configurations, or ever were in earlier ones. They are written down, so
        that a value stays secret when nobody declares it any more.
        """
        known = self._known_fields()
        fields: secret_values.Fields = {}
        for config in declared:
            if secret_values.PREFIX in config:
                found = secret_values.fields_with_secrets(_read(config))
                fields = secret_values.joined(fields, found or {})
        both = secret_values.joined(known, fields)
        if both != known:
            if len(json.dumps(both)) > MAX_FIELDS_BYTES:
                both = fields
            self._files.write(FIELDS_FILE, json.dumps(both).encode())
        return both

    def _known_fields(self) -> secret_values.Fields:
        try:
            fields: secret_values.Fields = json.loads(self._files.read(FIELDS_FILE))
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
        return secret_values.key_id_of(self._key().public_key()) if self._file.exists() else ""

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


def _read(config: str) -> Json:
    document: Json = json.loads(config, parse_int=float)
    return document


def _canonical(document: Json) -> str:
    return rfc8785.dumps(document).decode()
