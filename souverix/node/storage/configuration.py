"""Stores the configurations of unmanaged components as `NAME.json` files for other processes to read.

Files are replaced atomically. The reported hash is computed from the file, so the hash and content always agree.

Only `NAME.json` contains plaintext secrets. `.NAME.json` stores the encrypted values for reporting. If the node's keys
are in a TPM, a file that contains secrets is a symlink to tmpfs.
"""

import contextlib
import json
from dataclasses import dataclass
from pathlib import Path

import rfc8785

from souverix.files import list_temporary_files, write_durably
from souverix.node.errors import CommandRejected, StateUnavailable
from souverix.node.host.secure_erase import erase, replace_with_symlink
from souverix.node.storage.declared_values import DeclaredValues
from souverix.node.storage.node_secrets import NodeSecrets
from souverix.node.storage.statedir import Database
from souverix.trust.canonical_json import canonical_object
from souverix.trust.documents import Json, sha256_digest
from souverix.trust.errors import SecretNotDelivered, SecretUnreadable
from souverix.trust.secret_values import PREFIX

MAX_DOCUMENTS = 16
"""Maximum number of stored documents. Every report includes all of them."""

MAX_DOCUMENT_BYTES = 256 * 1024
"""Maximum document size in canonical JSON.

Reports include the document and are limited to 1 MiB.
"""


@dataclass(frozen=True, slots=True)
class Configuration:
    """A stored document with its secrets encrypted, and its hash."""

    document: dict[str, Json]
    digest: str


@dataclass(frozen=True, slots=True)
class ActivePolicy:
    """The active policy, which supplied the last applied configuration. `version` is "" if it is unversioned."""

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

        Raises CommandRejected for an invalid document or too many, and StateUnavailable if the write fails or a secret
        cannot be decrypted. The previous document then remains.
        """
        names = sorted({*self.names, name})
        if len(names) > MAX_DOCUMENTS:
            raise CommandRejected(
                f"too many stored configurations (limit {MAX_DOCUMENTS}); remove one with --updater NAME=removed"
            )
        canonical_json = check_document(document)
        config = canonical_json.decode()
        target = self._directory / f"{name}.json"
        try:
            plaintext = self.secrets.decrypt_config(config)
            self._directory.mkdir(mode=0o700, parents=True, exist_ok=True)
            self._remember_declared(name, config)
            self._write(target, plaintext, has_secrets=PREFIX in config)
        except SecretUnreadable as error:
            raise StateUnavailable(str(error)) from error
        except OSError as error:
            raise StateUnavailable(f"cannot write {target}: {error.strerror}") from error
        self._database.update_node(self._node, documents=json.dumps(names), config_time_us=now_us)
        return Configuration(document, sha256_digest(canonical_json))

    def remove(self, name: str) -> None:
        """Deletes a component's document. Raises StateUnavailable."""
        file = self._directory / f"{name}.json"
        try:
            if tmpfs_directory := self.secrets.tmpfs_directory():
                (tmpfs_directory / file.name).unlink(missing_ok=True)
            file.unlink(missing_ok=True)
            self._get_declared_file(name).unlink(missing_ok=True)
        except OSError as error:
            raise StateUnavailable(f"cannot delete {file}: {error.strerror}") from error
        self._last_encrypted.pop(name, None)
        remaining_names = [other for other in self.names if other != name]
        self._database.update_node(self._node, documents=json.dumps(remaining_names))

    def restore(self) -> bool:
        """Moves documents that contain secrets to tmpfs, and recreates those lost in a reboot.

        Returns whether any document was written. Documents that fail are retried on the next call.
        """
        has_written = False
        for file in self._directory.glob("[!.]*.json"):
            with contextlib.suppress(OSError, ValueError, SecretUnreadable):
                if not file.exists():
                    config, *_ = json.loads(self._get_declared_file(file.stem).read_bytes())
                elif not file.is_symlink() and PREFIX in (config := self._read_encrypted(file.stem)):
                    self._remember_declared(file.stem, config)
                    for temp_file in list_temporary_files(self._directory):
                        erase(temp_file)
                else:
                    continue
                self._write(file, self.secrets.decrypt_config(config), has_secrets=True)
                has_written = True
        return has_written

    def _write(self, file: Path, plaintext: str, *, has_secrets: bool) -> None:
        tmpfs_directory = self.secrets.tmpfs_directory()
        if tmpfs_directory is not None and has_secrets and self.secrets.is_in_tpm:
            write_durably(tmpfs_directory / file.name, plaintext.encode(), private=True)
            replace_with_symlink(file, tmpfs_directory / file.name)
            return
        write_durably(file, plaintext.encode(), private=has_secrets)
        if tmpfs_directory is not None:
            (tmpfs_directory / file.name).unlink(missing_ok=True)

    def set_active_policy(self, policy: ActivePolicy | None, now_us: int) -> None:
        """Durably records the node's active policy. Raises StateUnavailable."""
        self._database.update_node(
            self._node, config_time_us=now_us, policy=policy and policy.bundle, policy_version=policy and policy.version
        )

    def last_applied(self) -> tuple[ActivePolicy | None, int | None]:
        """Returns the active policy and the time when configuration was last applied. Either may be None.

        Raises StateUnavailable.
        """
        row = self._database.node(self._node)
        policy = None if row["policy"] is None else ActivePolicy(row["policy"], row["policy_version"])
        return policy, row["config_time_us"]

    def read(self, name: str) -> Configuration:
        """Returns a component's document. Raises StateUnavailable if its file is missing or not a JSON object."""
        file = self._directory / f"{name}.json"
        try:
            # The tmpfs file was not restored after a reboot. Try to decrypt it, which raises the underlying cause.
            if file.is_symlink() and not file.exists():
                declared_config, *_ = json.loads(self._get_declared_file(file.stem).read_bytes())
                self.secrets.decrypt_config(declared_config)
            config = self._last_encrypted[name] = self._read_encrypted(name)
        except SecretNotDelivered as error:  # Reapplying would not help.
            raise StateUnavailable(f"cannot read {file}: {error}") from error
        except (OSError, ValueError, SecretUnreadable) as error:
            raise StateUnavailable(f"cannot read {file}: {error}; apply the configuration again") from error
        return Configuration(json.loads(config, parse_int=float), sha256_digest(config.encode()))

    def config_hash(self, name: str) -> str:
        """Returns the hash of a component's document, or "" if the document is missing or unreadable."""
        try:
            return self.read(name).digest if name in self.names else ""
        except StateUnavailable:
            return ""

    def read_declared(self) -> list[str]:
        """Returns the stored documents as declared, in canonical JSON. Unreadable files are skipped."""
        documents: list[str] = []
        for file in self._directory.glob(".*.json"):
            with contextlib.suppress(OSError, ValueError):
                documents += json.loads(file.read_bytes())
        return documents

    def _read_encrypted(self, name: str) -> str:
        """Returns a stored document in canonical JSON, with its secrets encrypted.

        Raises OSError, ValueError, SecretUnreadable.
        """
        canonical = canonical_object((self._directory / f"{name}.json").read_bytes())
        declared_configs = json.loads(self._get_declared_file(name).read_bytes())
        return self.secrets.encrypt_config(canonical, [*declared_configs, self._last_encrypted.get(name, "")])

    def _remember_declared(self, name: str, config: str) -> None:
        """Stores a document's encrypted form before its plaintext file is replaced. Raises OSError.

        After a crash the plaintext file may be either the old or the new version, so both encrypted forms are stored.
        """
        declared_configs = [config]
        with contextlib.suppress(OSError, ValueError, SecretUnreadable):
            declared_configs.append(self._read_encrypted(name))
        write_durably(self._get_declared_file(name), json.dumps(declared_configs).encode(), private=True)

    def _get_declared_file(self, name: str) -> Path:
        return self._directory / f".{name}.json"


def check_document(document: dict[str, Json]) -> bytes:
    """Returns the document in canonical JSON. Raises CommandRejected if it is invalid or too large."""
    try:
        canonical_json = rfc8785.dumps(document)
    except ValueError as error:
        raise CommandRejected(f"the document cannot be encoded as canonical JSON: {error}") from error
    if len(canonical_json) > MAX_DOCUMENT_BYTES:
        raise CommandRejected(
            f"the document is too large ({len(canonical_json)} bytes, limit {MAX_DOCUMENT_BYTES}); split "
            "it into smaller documents"
        )
    return canonical_json
