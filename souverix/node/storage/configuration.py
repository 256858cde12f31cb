"""Stores the configurations of components without an updater, as files `NAME.json` that other programs can read.

Files are replaced atomically. The reported hash is computed from the file, so hash and content always agree.

Only that file holds secrets in plaintext. `.NAME.json` keeps the encrypted values for reports. With keys in a TPM, a
file with secrets is a symbolic link to tmpfs.
"""

from __future__ import annotations

import contextlib
import json
from dataclasses import dataclass
from pathlib import Path

import rfc8785

from souverix.node.errors import CommandRefused, StateUnavailable
from souverix.node.host.erasing import erase, replace_with_symlink
from souverix.node.storage.declared_values import DeclaredValues
from souverix.node.storage.node_secrets import NodeSecrets
from souverix.node.storage.statedir import Database
from souverix.trust.canonical_json import canonical_object
from souverix.trust.documents import Json, sha256_digest
from souverix.trust.durable_files import list_temporary_files, write_durably
from souverix.trust.errors import SecretNotDelivered, SecretUnreadable
from souverix.trust.secret_values import PREFIX

MAX_DOCUMENTS = 16
"""Maximum number of stored documents. Every report includes all of them."""

MAX_DOCUMENT_BYTES = 256 * 1024
"""Largest document, in canonical JSON.

A report contains the document, and reports travel in messages of at most 1 MiB.
"""


@dataclass(frozen=True, slots=True)
class Configuration:
    """A stored document with its secrets encrypted, and its hash."""

    document: dict[str, Json]
    digest: str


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
        self.declared_values = DeclaredValues(database, node)
        #: The last reported documents, so that a manually changed secret is always reported with the same ciphertext.
        self._last_encrypted: dict[str, str] = {}

    @property
    def names(self) -> list[str]:
        """The components that have a document, sorted. Raises StateUnavailable."""
        return list(json.loads(self._database.node(self._node)["documents"] or "[]"))

    def apply(self, name: str, document: dict[str, Json], now_us: int) -> Configuration:
        """Durably stores the document of the component `name`, which must be a valid component name.

        Raises CommandRefused for an invalid document or too many, and StateUnavailable if the write fails or a secret
        cannot be decrypted. The previous document then remains.
        """
        names = sorted({*self.names, name})
        if len(names) > MAX_DOCUMENTS:
            raise CommandRefused(
                f"the node already stores {MAX_DOCUMENTS} configurations: "
                "remove one with --updater NAME=removed"
            )
        canonical = check_document(document)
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
        self._database.change_node(self._node, documents=json.dumps(names), config_time_us=now_us)
        return Configuration(document, sha256_digest(canonical))

    def remove(self, name: str) -> None:
        """Deletes a component's document. Raises StateUnavailable."""
        file = self._directory / f"{name}.json"
        try:
            if memory := self.secrets.tmpfs_directory():
                (memory / file.name).unlink(missing_ok=True)
            file.unlink(missing_ok=True)
            self._declared_file(name).unlink(missing_ok=True)
        except OSError as error:
            raise StateUnavailable(f"{file} cannot be deleted: {error.strerror}") from error
        self._last_encrypted.pop(name, None)
        remaining = [each for each in self.names if each != name]
        self._database.change_node(self._node, documents=json.dumps(remaining))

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
                    for left_over in list_temporary_files(self._directory):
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
            replace_with_symlink(file, memory / file.name)
            return
        write_durably(file, readable.encode())
        if memory is not None:
            (memory / file.name).unlink(missing_ok=True)

    def follow(self, policy: Policy | None, now_us: int) -> None:
        """Durably records the policy that the node follows. Raises StateUnavailable."""
        self._database.change_node(
            self._node,
            config_time_us=now_us,
            policy=policy and policy.bundle,
            policy_version=policy and policy.version,
        )

    def last_applied(self) -> tuple[Policy | None, int | None]:
        """The policy in force, and the time when something was last put in force; None if there is none.

        Raises StateUnavailable.
        """
        row = self._database.node(self._node)
        policy = None if row["policy"] is None else Policy(row["policy"], row["policy_version"])
        return policy, row["config_time_us"]

    def read(self, name: str) -> Configuration:
        """Returns a component's document. Raises StateUnavailable if its file is missing or not a JSON object."""
        file = self._directory / f"{name}.json"
        try:
            if file.is_symlink() and not file.exists():  # This says why it has not come back.
                declared, *_ = json.loads(self._declared_file(file.stem).read_bytes())
                self.secrets.decrypted(declared)
            config = self._last_encrypted[name] = self._without_secrets(name)
        except SecretNotDelivered as error:  # To apply it again would not help.
            raise StateUnavailable(f"{file} cannot be read: {error}") from error
        except (OSError, ValueError, SecretUnreadable) as error:
            raise StateUnavailable(f"{file} cannot be read: {error}; apply it again") from error
        return Configuration(json.loads(config, parse_int=float), sha256_digest(config.encode()))

    def config_hash(self, name: str) -> str:
        """Returns the hash of a component's document, or an empty string if it has no readable one."""
        try:
            return self.read(name).digest if name in self.names else ""
        except StateUnavailable:
            return ""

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
        return self.secrets.hidden(canonical, [*declared, self._last_encrypted.get(name, "")])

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


def check_document(document: dict[str, Json]) -> bytes:
    """Returns the document in canonical JSON. Raises CommandRefused if it is invalid or too large."""
    try:
        canonical = rfc8785.dumps(document)
    except ValueError as error:
        raise CommandRefused(f"the document cannot be kept as JSON: {error}") from error
    if len(canonical) > MAX_DOCUMENT_BYTES:
        raise CommandRefused(
            f"the document has {len(canonical)} bytes, at most {MAX_DOCUMENT_BYTES} are kept; split it"
        )
    return canonical
