"""The files that an updater gets: its own directory, the configuration, and the content of a version.

Updaters open them by their paths. So a service with more rights than the agent keeps them where the agent cannot write,
and copies each payload there before it checks the digest. An image becomes one archive (`image_archive`).
"""

from __future__ import annotations

import hashlib
import os
import shutil
import subprocess
import sys
from collections.abc import Iterable
from pathlib import Path
from typing import TYPE_CHECKING, BinaryIO

from souverix.node.host.erasing import erase, replace_with_symlink
from souverix.node.storage import tmpfs
from souverix.node.storage.agent_files import AgentFiles
from souverix.node.storage.node_secrets import NodeSecrets
from souverix.node.updates.declaration import COMPONENTS_DIRECTORY, PAYLOADS_DIRECTORY
from souverix.node.updates.pin_files import VERIFICATION_DIRECTORY
from souverix.node.updates.records import Target
from souverix.node.updates.updater import EXIT_REFUSED, MAX_REASON
from souverix.trust.durable_files import temporary_files_in, write_durably

if TYPE_CHECKING:
    from souverix.node.updates.config_files.secret_directory import SecretDirectory

UPDATER_DIRECTORY = "files"

IMAGES_DIRECTORY = "images"

PACK_TIMEOUT_S = 3_600.0
"""How long packing an image may take: 10 GB on a memory card."""


class PayloadUnusable(Exception):
    """The agent's file of a payload is missing or damaged."""


class ImageRefused(PayloadUnusable):
    """The image is for another platform, or is not what the target says. Fetching it again would not help."""


class WorkDirectory:
    """The work directory of one component. `path` may be the directory of `shared`, the agent's files of it."""

    def __init__(self, path: Path, shared: AgentFiles, secrets_directory: str = "") -> None:
        self._path, self._shared = path, shared
        self._state_dir = shared.state_dir
        self._is_separate = path != shared.path
        self._fetched = shared.below(PAYLOADS_DIRECTORY)
        self.config_file = path / "config.json"
        #: Exists once the component has had templates or a manifest (`config_files`).
        self.generations = path / "generations"
        root = tmpfs.root_for(shared.state_dir, secrets_directory)
        root = Path(f"{root}-updates") if self._is_separate else root
        self._on_tmpfs = tmpfs.directory_in(root, shared.state_dir) / f"{path.name}.component"
        #: Exists once the component has had secrets on a node with keys in a TPM.
        self.secrets_copy = path / "secret-files.json"
        #: Set by `open_secrets`.
        self.secret_directory: SecretDirectory | None = None

    def open_secrets(self) -> None:
        """Provides `secret_directory`, and moves `config_file` there. Raises OSError, SecretUnreadable."""
        if self.secret_directory is not None:
            self.secret_directory.open()
            return
        # Imported here, so that other nodes need no memory for it.
        from souverix.node.updates.config_files.secret_directory import SecretDirectory

        directory = SecretDirectory(self._on_tmpfs, self.secrets_copy, NodeSecrets(self._state_dir))
        directory.open()
        if self.config_file.exists() and not self.config_file.is_symlink():
            self._write_secret_config(directory, self.config_file.read_bytes())
        for left_over in temporary_files_in(self._path):
            if left_over.name.startswith(f".{self.config_file.name}."):
                erase(left_over)
        if self._is_separate:  # These are from the time before the service.
            self._shared.remove(self.config_file.name)
            self._shared.below(UPDATER_DIRECTORY).remove(self.config_file.name)
            self._shared.below("generations").remove("journal.json")
        self.secret_directory = directory

    def erase_secrets(self) -> None:
        """Deletes `secret_directory` and its copy. Raises OSError."""
        self.secret_directory = None
        if tmpfs.is_own(self._on_tmpfs.parents[1]):
            shutil.rmtree(self._on_tmpfs, ignore_errors=True)
        self.secrets_copy.unlink(missing_ok=True)

    def _write_secret_config(self, directory: SecretDirectory, config: bytes) -> None:
        file = directory.path / ".wanted.json"
        write_durably(file, config, private=True)
        directory.save()
        replace_with_symlink(self.config_file, file)

    def updater_directory(self) -> Path:
        """Returns the directory for the updater's own files, and creates it if necessary. Raises OSError."""
        directory = self._path / UPDATER_DIRECTORY
        directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        return directory

    def write_config(self, config: str) -> None:
        """Writes `config_file`. Raises OSError, SecretUnreadable."""
        self.updater_directory()
        if self.secret_directory is None:
            write_durably(self.config_file, config.encode(), private=True)
        else:
            self._write_secret_config(self.secret_directory, config.encode())

    def payload_file(self, target: Target) -> Path:
        """Returns where the updater finds the content of a target."""
        if target.image_id:
            # The name says what was checked, so an archive that exists is the right one.
            name = "-".join(map(_name_of, _chain_of(target)))
            return self._path / IMAGES_DIRECTORY / f"{name}.tar"
        return self._path / PAYLOADS_DIRECTORY / _name_of(target.payload)

    def provide_payload(self, target: Target) -> None:
        """Makes sure that `payload_file` is that content. Raises PayloadUnusable, and OSError if the copy fails."""
        file, digest = self.payload_file(target), target.payload
        if (self._is_separate or target.image_id) and file.exists():
            return
        if target.image_id:
            self._pack(target, file)
            return
        try:
            fetched = self._fetched.open(_name_of(digest))
        except OSError as error:
            problem = f"the content of the version is not here: {error.strerror}"
            raise PayloadUnusable(problem) from error
        with fetched:
            if self._is_separate:
                self._copy(fetched, digest, file)
            else:
                _check(fetched, digest)

    def discard_fetched(self, target: Target) -> None:
        """Deletes the agent's file of a content, so that the agent fetches it again. Raises OSError."""
        if not target.image_id:  # Packing has deleted the one payload that is damaged.
            self._fetched.remove(_name_of(target.payload))

    def remove_copies(self) -> None:
        """Deletes the copies of payloads."""
        shutil.rmtree(self._path / IMAGES_DIRECTORY, ignore_errors=True)
        if self._is_separate:
            shutil.rmtree(self._path / PAYLOADS_DIRECTORY, ignore_errors=True)

    def erase(self) -> None:
        """Overwrites and deletes everything, because it may hold secrets. Raises OSError."""
        self.erase_secrets()
        if self._is_separate and self._path.exists():
            erase(self._path)

    def _pack(self, target: Target, file: Path) -> None:
        file.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        program = (sys.executable, "-P", "-m", "souverix.node.updates.image_archive")
        try:
            done = subprocess.run(
                [*program, self._state_dir, self._path.name, *_chain_of(target), file],
                stdin=subprocess.DEVNULL,
                stdout=subprocess.PIPE,
                errors="replace",
                timeout=PACK_TIMEOUT_S,
                check=False,
            )
        except subprocess.TimeoutExpired as error:
            raise PayloadUnusable("packing the image took too long") from error
        if done.returncode:
            kind = ImageRefused if done.returncode == EXIT_REFUSED else PayloadUnusable
            raise kind(done.stdout.strip()[:MAX_REASON] or "packing the image failed")

    def _copy(self, fetched: BinaryIO, digest: str, file: Path) -> None:
        file.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        temporary = file.with_name("draft")
        try:
            with temporary.open("w+b") as copy:
                shutil.copyfileobj(fetched, copy)
                copy.seek(0)
                _check(copy, digest)
                os.fsync(copy.fileno())
            temporary.replace(file)
        finally:
            temporary.unlink(missing_ok=True)


def take_over(components: AgentFiles, names: Iterable[str], work_dir: Path) -> None:
    """Copies the updaters' files from the agent's directory, at the first start with `work_dir`. Raises OSError.

    They are there if the agent has run the updaters itself, before the service was enabled. They include the active
    configuration and the rollback target. Without them, components would be restarted.
    """
    destination, temporary = work_dir / COMPONENTS_DIRECTORY, work_dir / "draft"
    if destination.exists():
        return
    erase(temporary)
    temporary.mkdir(mode=0o700)
    for name in names:
        earlier = components.below(name).below(UPDATER_DIRECTORY)
        if earlier.exists():
            earlier.copy_to(temporary / name / UPDATER_DIRECTORY)
    if any(temporary.iterdir()):
        os.sync()
    temporary.rename(destination)


def _chain_of(target: Target) -> tuple[str, str, str]:
    """The digest of an image, and the manifest and the image id to which it must lead."""
    return target.release.digest if target.release else "", target.payload, target.image_id


def take_over_counters(state_dir: Path, work_dir: Path) -> None:
    """Copies what the node has verified from the agent's directory, before the first `take_over`. Raises OSError."""
    earlier, copy = AgentFiles(state_dir, VERIFICATION_DIRECTORY), work_dir / VERIFICATION_DIRECTORY
    if work_dir == state_dir or (work_dir / COMPONENTS_DIRECTORY).exists() or not earlier.exists():
        return
    erase(copy)
    earlier.copy_to(copy)


def _name_of(digest: str) -> str:
    return digest.removeprefix("sha256:")


def _check(file: BinaryIO, digest: str) -> None:
    hasher = hashlib.sha256()
    try:
        while block := file.read(1024 * 1024):
            hasher.update(block)
    except OSError as error:
        raise PayloadUnusable(f"the content cannot be read: {error.strerror}") from error
    if hasher.hexdigest() != _name_of(digest):
        raise PayloadUnusable("the content is damaged")
