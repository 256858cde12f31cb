"""Keeps a component's secret files off the disk of a node whose keys are in a TPM.

The files are stored on tmpfs, with symlinks at their usual paths. An encrypted copy on disk restores them after a
reboot.
"""

import contextlib
import errno
import json
import secrets
import stat
from dataclasses import asdict, replace
from itertools import islice
from pathlib import Path

from souverix.files import write_durably
from souverix.node.logs import EventLog
from souverix.node.storage import tmpfs
from souverix.node.storage.node_secrets import NodeSecrets
from souverix.node.updates.config_files.directory import (
    MAX_COPIED_BYTES,
    MAX_COPIED_ENTRIES,
    Directory,
    File,
    SecretFile,
)
from souverix.trust.errors import SecretNotDelivered, SecretUnreadable

MAX_RESTARTS = 10
"""Maximum attempts to restart a component after restoring its secrets. Its dependencies may not be running yet."""


class SecretDirectory:
    """A tmpfs directory under `parent`, backed by the encrypted file `copy`. Raises OSError or SecretUnreadable."""

    def __init__(self, parent: Path, copy: Path, node_secrets: NodeSecrets) -> None:
        self._parent, self._encrypted_file, self.secrets = parent, copy, node_secrets
        # The name is random, so that a file can be found only by users who can read its symlink.
        self._name = secrets.token_hex(16)
        self._saved_files: dict[str, File] | None = None
        with contextlib.suppress(FileNotFoundError, ValueError, KeyError, TypeError):
            self._name = bytes.fromhex(json.loads(copy.read_bytes())["name"]).hex()
        self.path = parent / self._name
        #: Contains the files rendered from templates.
        self.rendered = self.path / "config"
        #: Contains temporary files that are not saved to disk. Its existence marks the restore as complete.
        self.scratch = parent / f"{self._name}.scratch"
        self._restart_counter_file = parent / f"{self._name}.restarts"

    def open(self) -> None:
        """Creates the directory and restores its files from the encrypted copy, unless that was already done."""
        # Check the owner, because a user who has seen a symlink could have created these directories after a reboot.
        if tmpfs.is_owned_exclusively(self._parent.parents[1]) and self.scratch.exists():
            return
        tmpfs.create_directory(self._parent.parent)
        tmpfs.create_directory(self._parent)
        for directory in (self.path, self.rendered):
            directory.mkdir(exist_ok=True)
            directory.chmod(0o755)
        Directory(self.path).write(self._load_saved_files())
        self.save()
        self.scratch.mkdir(mode=0o700)

    def save(self) -> None:
        """Updates the encrypted copy if any file has changed. Raises OSError if the directory exceeds the limits."""
        file_stats = {entry: entry.lstat() for entry in islice(self.path.rglob("*"), MAX_COPIED_ENTRIES)}
        size_bytes = sum(status.st_size for status in file_stats.values())
        if len(file_stats) == MAX_COPIED_ENTRIES or size_bytes > MAX_COPIED_BYTES:
            raise OSError(errno.EFBIG, "Secret directory is too large", str(self.path))
        paths = (
            str(entry_path.relative_to(self.path))
            for entry_path in file_stats
            if stat.S_ISREG(file_stats[entry_path].st_mode)
        )
        files = {path: file for path in paths if (file := Directory(self.path).read(path))}
        if files != self._saved_files:
            encrypted_copy = {
                "name": self._name,
                "files": {path: asdict(replace(file, content="")) for path, file in files.items()},
                "contents": self.secrets.encrypt_local(
                    {path: secret_file.content for path, secret_file in files.items()}
                ),
            }
            self._encrypted_file.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
            write_durably(self._encrypted_file, json.dumps(encrypted_copy).encode(), private=True)
            self._saved_files = files

    def move_to_tmpfs(self, directory: Directory, path: str, *, needs_restart: bool) -> None:
        """Moves a file from disk to tmpfs and leaves a symlink in its place. Skips unreadable files."""
        file = directory.try_read(path)
        if file is None or isinstance(file, SecretFile) or directory.on_tmpfs is None:
            return
        Directory(directory.on_tmpfs).write({path: file})
        self.save()
        # Record this first, so that a crash after linking cannot lose the restart.
        if needs_restart:
            self.request_restart()
        directory.write({path: SecretFile(**asdict(file))})

    @property
    def restarts_left(self) -> int:
        """The remaining restart attempts, or 0 if no restart is due. Persists across restarts of this process."""
        return self._restart_counter_file.stat().st_size if self._restart_counter_file.exists() else 0

    def request_restart(self, tries: int = MAX_RESTARTS) -> None:
        """Records that the component must be restarted, with at most `tries` attempts. Zero clears the request."""
        write_durably(self._restart_counter_file, bytes(tries), private=True)

    def _load_saved_files(self) -> dict[str, File]:
        files: dict[str, File] = {}
        try:
            encrypted_copy = json.loads(self._encrypted_file.read_bytes())
            files = {path: File(**metadata) for path, metadata in encrypted_copy["files"].items()}
            contents = self.secrets.decrypt_local(encrypted_copy["contents"])
            files = {path: replace(file, content=contents[path]) for path, file in files.items()}
        except FileNotFoundError:
            return {}
        except SecretNotDelivered:
            raise
        except (SecretUnreadable, ValueError, KeyError, TypeError, AttributeError) as error:
            EventLog().error("secrets_lost", cause=f"{self._encrypted_file}: {error}")
            # Restore an empty config.json so that the next configuration inherits its owner and mode. Omit the other
            # files, because an application that starts with an empty file might not require a password.
            return {path: file for path, file in files.items() if path == "config.json"}
        if any(not path.startswith(".") for path in files):
            self.request_restart()
        return files
