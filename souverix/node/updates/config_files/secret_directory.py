"""A component's files with secrets, on a node that has its keys in a TPM (decision 174).

They are on tmpfs, and links lead there from their usual places. The disk has an encrypted copy, from which they come
back after a boot.
"""

from __future__ import annotations

import contextlib
import errno
import json
import secrets
import stat
from dataclasses import asdict, replace
from itertools import islice
from pathlib import Path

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
from souverix.trust.durable_files import write_durably
from souverix.trust.errors import SecretNotDelivered, SecretUnreadable

MAX_RESTARTS = 10
"""How often the restart is tried that makes a component read its files. What it needs may start later."""


class SecretDirectory:
    """It is in `parent`, on tmpfs, and `copy` is its file on the disk. Methods raise OSError and SecretUnreadable."""

    def __init__(self, parent: Path, copy: Path, node_secrets: NodeSecrets) -> None:
        self._parent, self._copy, self.secrets = parent, copy, node_secrets
        # The name is random, so that only those find a file who can reach its link.
        self._name = secrets.token_hex(16)
        self._saved: dict[str, File] | None = None
        with contextlib.suppress(FileNotFoundError, ValueError, KeyError, TypeError):
            self._name = bytes.fromhex(json.loads(copy.read_bytes())["name"]).hex()
        self.path = parent / self._name
        #: For the files from templates.
        self.rendered = self.path / "config"
        #: For what has no copy on the disk. It exists once the files are back.
        self.scratch = parent / f"{self._name}.scratch"
        self._restarts = parent / f"{self._name}.restarts"

    def open(self) -> None:
        """Makes the directory, with the files that it had before the boot. Nothing happens if it is there."""
        # Who has seen a link knows the name, and could have made all of it after a boot.
        if tmpfs.is_own(self._parent.parents[1]) and self.scratch.exists():
            return
        tmpfs.make_directory(self._parent.parent)
        tmpfs.make_directory(self._parent)
        for each in (self.path, self.rendered):
            each.mkdir(exist_ok=True)
            each.chmod(0o755)
        Directory(self.path).write(self._copied())
        self.save()
        self.scratch.mkdir(mode=0o700)

    def save(self) -> None:
        """Replaces the copy on the disk, if a file has changed. Raises OSError if there is too much."""
        found = {each: each.lstat() for each in islice(self.path.rglob("*"), MAX_COPIED_ENTRIES)}
        size_bytes = sum(each.st_size for each in found.values())
        if len(found) == MAX_COPIED_ENTRIES or size_bytes > MAX_COPIED_BYTES:
            raise OSError(errno.EFBIG, "It holds too much", str(self.path))
        paths = (str(p.relative_to(self.path)) for p in found if stat.S_ISREG(found[p].st_mode))
        files = {path: file for path in paths if (file := Directory(self.path).read(path))}
        if files != self._saved:
            copy = {
                "name": self._name,
                "files": {path: asdict(replace(file, content="")) for path, file in files.items()},
                "contents": self.secrets.for_disk({path: f.content for path, f in files.items()}),
            }
            self._copy.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
            write_durably(self._copy, json.dumps(copy).encode(), private=True)
            self._saved = files

    def take(self, directory: Directory, path: str, *, needs_restart: bool) -> None:
        """Moves a file from the disk to the directory's place on tmpfs, if it can be read."""
        file = directory.readable(path)
        if file is None or isinstance(file, SecretFile) or directory.on_tmpfs is None:
            return
        Directory(directory.on_tmpfs).write({path: file})
        self.save()
        if needs_restart:  # Before the link: after a crash, nothing else shows that it is due.
            self.ask_for_restart()
        directory.write({path: SecretFile(**asdict(file))})

    @property
    def restarts_left(self) -> int:
        """How often a restart may still be tried; 0 if none is due. The number outlasts this process."""
        return self._restarts.stat().st_size if self._restarts.exists() else 0

    def ask_for_restart(self, tries: int = MAX_RESTARTS) -> None:
        """Sets `restarts_left`."""
        write_durably(self._restarts, bytes(tries), private=True)

    def _copied(self) -> dict[str, File]:
        files: dict[str, File] = {}
        try:
            copy = json.loads(self._copy.read_bytes())
            files = {path: File(**each) for path, each in copy["files"].items()}
            contents = self.secrets.from_disk(copy["contents"])
            files = {path: replace(file, content=contents[path]) for path, file in files.items()}
        except FileNotFoundError:
            return {}
        except SecretNotDelivered:
            raise
        except (SecretUnreadable, ValueError, KeyError, TypeError, AttributeError) as error:
            EventLog().error("secrets_lost", cause=f"{self._copy}: {error}")
            # The next configuration gets the owner and mode of this empty one. Other files stay away: a program may
            # start with an empty one, and then ask for no password.
            return {path: file for path, file in files.items() if path == "config.json"}
        if any(not path.startswith(".") for path in files):
            self.ask_for_restart()
        return files
