"""The node's configuration: documents from a controller, kept as files that other programs of the node may read.

The store knows which document is in force, and which policy it comes from. A file is replaced completely or not at all.
The hash is computed from the file, so hash and content always agree.

Only the file has secret values in clear. Everywhere else they are encrypted. For this, the file `.NAME.json` beside it
says how it was declared. With keys in a TPM, a file with secrets is a link to tmpfs.
"""

from __future__ import annotations

import contextlib
import json
import re
from dataclasses import dataclass
from pathlib import Path

import rfc8785

from souverix.node.errors import CommandRefused, StateUnavailable
from souverix.node.host.erasing import erase, replace_by_link
from souverix.node.storage.node_secrets import NodeSecrets
from souverix.node.storage.statedir import Database
from souverix.trust.canonical_json import canonical_object
from souverix.trust.documents import Json, sha256_digest
from souverix.trust.durable_files import temporary_files_in, write_durably
from souverix.trust.errors import SecretNotDelivered, SecretUnreadable
from souverix.trust.secret_values import PREFIX

DEFAULT_NAME = "default"

MAX_DOCUMENT_BYTES = 256 * 1024
"""Largest document, in canonical JSON.

A report contains the document, and reports travel in messages of at most 1 MiB.
"""

_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,63}")


@dataclass(frozen=True, slots=True)
class Configuration:
    """The configuration in force. `time_us` is the time when it was last applied."""

    name: str
    document: dict[str, Json]
    digest: str
    time_us: int


@dataclass(frozen=True, slots=True)
class Policy:
    """The policy in force; the last applied configuration comes from it. `version` is "" if it has none."""

    bundle: str
    version: str


class ConfigurationStore:
    """One node's configuration documents, in `directory`."""

    def __init__(self, directory: Path, database: Database, node: str) -> None:
        self._directory = directory
        self._database = database
        self._node = node
        self.secrets = NodeSecrets(directory.parent)
        #: The last shown configuration, so that a value that somebody has changed is always shown in the same way.
        self._last_encrypted = ""

    def apply(
        self, name: str, document: dict[str, Json], now_us: int, policy: Policy | None = None
    ) -> Configuration:
        """Store `document` under `name` and put it in force, as the outcome of `policy`; durable on return.

        Raises CommandRefused for a bad name or document, and StateUnavailable if the disk refuses or a secret value
        cannot be decrypted. Then the previous configuration stays in force.
        """
        canonical = check_document(name, document)
        config = canonical.decode()
        target = self._directory / f"{name}.json"
        try:
            readable = self.secrets.decrypted(config)
            self._directory.mkdir(mode=0o700, parents=True, exist_ok=True)
            self._remember_declared(name, config)
            self._write(target, readable, has_secrets=PREFIX in config)
        except SecretUnreadable as error:
            raise StateUnavailable(str(error)) from error
        except OSError as error:
            raise StateUnavailable(f"{target} cannot be written: {error.strerror}") from error
        self._database.change_node(
            self._node,
            config_name=name,
            config_time_us=now_us,
            policy=policy.bundle if policy else None,
            policy_version=policy.version if policy else None,
        )
        return Configuration(name, document, sha256_digest(canonical), now_us)

    def restore(self) -> bool:
        """Moves the documents with secrets to tmpfs, and writes those again that a boot has taken away.

        Returns whether it wrote any. One that it cannot write is tried again by the next call.
        """
        has_written = False
        for file in self._directory.glob("[!.]*.json"):
            with contextlib.suppress(OSError, ValueError, SecretUnreadable):
                if not file.exists():
                    config, *_ = json.loads(self._declared_file(file.stem).read_bytes())
                elif not file.is_symlink() and PREFIX in (
                    config := self._without_secrets(file.stem)
                ):
                    self._remember_declared(file.stem, config)
                    for left_over in temporary_files_in(self._directory):
                        erase(left_over)
                else:
                    continue
                self._write(file, self.secrets.decrypted(config), has_secrets=True)
                has_written = True
        return has_written

    def _write(self, file: Path, readable: str, *, has_secrets: bool) -> None:
        memory = self.secrets.tmpfs_directory()
        if memory is not None and has_secrets and self.secrets.is_in_tpm:
            write_durably(memory / file.name, readable.encode(), private=True)
            replace_by_link(file, memory / file.name)
            return
        write_durably(file, readable.encode())
        if memory is not None:
            (memory / file.name).unlink(missing_ok=True)

    def follow(self, policy: Policy, now_us: int) -> None:
        """Put a policy in force that has no document; durable on return. Raises StateUnavailable."""
        self._database.change_node(
            self._node, config_time_us=now_us, policy=policy.bundle, policy_version=policy.version
        )

    def last_applied(self) -> tuple[Policy | None, int | None]:
        """The policy in force, and the time when something was last put in force; None if there is none.

        Raises StateUnavailable.
        """
        row = self._database.node(self._node)
        policy = None if row["policy"] is None else Policy(row["policy"], row["policy_version"])
        return policy, row["config_time_us"]

    def in_force(self) -> Configuration | None:
        """The configuration in force, or None if none was ever applied.

        Raises StateUnavailable if its file is missing or is not a JSON object.
        """
        row = self._database.node(self._node)
        if row["config_name"] is None:
            return None
        file = self._directory / f"{row['config_name']}.json"
        try:
            if file.is_symlink() and not file.exists():  # This says why it has not come back.
                declared, *_ = json.loads(self._declared_file(file.stem).read_bytes())
                self.secrets.decrypted(declared)
            self._last_encrypted = self._without_secrets(row["config_name"])
        except SecretNotDelivered as error:  # To apply it again would not help.
            raise StateUnavailable(f"{file} cannot be read: {error}") from error
        except (OSError, ValueError, SecretUnreadable) as error:
            raise StateUnavailable(f"{file} cannot be read: {error}; apply it again") from error
        document = json.loads(self._last_encrypted, parse_int=float)
        digest = sha256_digest(self._last_encrypted.encode())
        return Configuration(row["config_name"], document, digest, row["config_time_us"])

    def has(self, name: str, canonical: bytes) -> bool:
        """Whether this document is in force under this name. Raises StateUnavailable."""
        file = self._directory / f"{self._database.node(self._node)['config_name']}.json"
        if file.is_symlink() and not file.exists():  # Its secrets were lost.
            return False
        found = self.in_force()
        return found is not None and (found.name, found.digest) == (name, sha256_digest(canonical))

    def declared(self) -> list[str]:
        """The stored documents as they were declared, in canonical JSON, as far as they can be read."""
        found: list[str] = []
        for file in self._directory.glob(".*.json"):
            with contextlib.suppress(OSError, ValueError):
                found += json.loads(file.read_bytes())
        return found

    def _without_secrets(self, name: str) -> str:
        """A stored document in canonical JSON, with its secret values encrypted.

        Raises OSError, ValueError, SecretUnreadable.
        """
        canonical = canonical_object((self._directory / f"{name}.json").read_bytes())
        declared = json.loads(self._declared_file(name).read_bytes())
        return self.secrets.hidden(canonical, [*declared, self._last_encrypted])

    def _remember_declared(self, name: str, config: str) -> None:
        """Stores how the secret values are declared, before the document itself changes. Raises OSError.

        After a crash, the document can be the new one or the present one, so both are stored.
        """
        declared = [config]
        with contextlib.suppress(OSError, ValueError, SecretUnreadable):
            declared.append(self._without_secrets(name))
        write_durably(self._declared_file(name), json.dumps(declared).encode(), private=True)

    def _declared_file(self, name: str) -> Path:
        return self._directory / f".{name}.json"


def check_document(name: str, document: dict[str, Json]) -> bytes:
    """Returns the document in canonical JSON. Raises CommandRefused if it may not be stored under `name`."""
    if not _NAME.fullmatch(name):
        raise CommandRefused(
            f"config_name {name[:80]!r} is not usable: 1 to 64 letters, digits, '.', '_' or '-', "
            "beginning with a letter or digit"
        )
    try:
        canonical = rfc8785.dumps(document)
    except ValueError as error:
        raise CommandRefused(f"the document cannot be kept as JSON: {error}") from error
    if len(canonical) > MAX_DOCUMENT_BYTES:
        raise CommandRefused(
            f"the document has {len(canonical)} bytes, at most {MAX_DOCUMENT_BYTES} are kept; split it"
        )
    return canonical
