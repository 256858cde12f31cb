"""The files provided to an updater: its private directory, the configuration and the payload.

Updaters open these files by path. A service that is more privileged than the agent therefore keeps them where the agent
cannot write, and copies each payload there before verifying its digest. An image is packed into a single archive (see
`image_archive`).
"""

import hashlib
import os
import shutil
import subprocess
import sys
from collections.abc import Iterable
from pathlib import Path
from typing import BinaryIO

from souverix.files import list_temporary_files, write_durably
from souverix.node.host.secure_erase import erase, replace_with_symlink
from souverix.node.storage import tmpfs
from souverix.node.storage.agent_files import AgentFiles
from souverix.node.storage.node_secrets import NodeSecrets
from souverix.node.updates.declaration import COMPONENTS_DIRECTORY, GENERATIONS_DIRECTORY, PAYLOADS_DIRECTORY
from souverix.node.updates.pin_files import VERIFICATION_DIRECTORY
from souverix.node.updates.records import Target
from souverix.node.updates.updater import EXIT_REJECTED, MAX_REASON_CHARS

# Imported lazily to save memory on nodes without a TPM.
lazy from souverix.node.updates.config_files.secret_directory import SecretDirectory

UPDATER_DIRECTORY = "files"

IMAGES_DIRECTORY = "images"

PACK_TIMEOUT_S = 3_600.0
"""Timeout for packing an image, enough for 10 GB on an SD card."""


class PayloadUnusable(Exception):
    """The payload downloaded by the agent is missing or corrupt."""


class ImageRejected(PayloadUnusable):
    """The image is for another platform or does not match the target. Downloading it again would not help."""


class WorkDirectory:
    """One component's work directory. `path` may be the same directory as `shared`, which the agent writes."""

    def __init__(self, path: Path, agent_files: AgentFiles, secrets_directory: str = "") -> None:
        self._path, self._agent_files = path, agent_files
        self._state_dir = agent_files.state_dir
        self._is_separate = path != agent_files.path
        self._downloads = agent_files.subdirectory(PAYLOADS_DIRECTORY)
        self.config_file = path / "config.json"
        #: Exists once the component has had templates or a manifest (`config_files`).
        self.generations = path / GENERATIONS_DIRECTORY
        root = tmpfs.resolve_tmpfs_root(agent_files.state_dir, secrets_directory)
        root = Path(f"{root}-updates") if self._is_separate else root
        self._on_tmpfs = tmpfs.tmpfs_subdirectory(root, agent_files.state_dir) / f"{path.name}.component"
        #: The encrypted copy of the secret files. Exists once the component has had secrets on a TPM-backed node.
        self.secrets_copy = path / "secret-files.json"
        #: Set by `open_secrets`.
        self.secret_directory: SecretDirectory | None = None

    def open_secrets(self) -> None:
        """Opens `secret_directory` and moves `config_file` into it. Raises OSError or SecretUnreadable."""
        if self.secret_directory is not None:
            self.secret_directory.open()
            return
        directory = SecretDirectory(self._on_tmpfs, self.secrets_copy, NodeSecrets(self._state_dir))
        directory.open()
        if self.config_file.exists() and not self.config_file.is_symlink():
            self._write_secret_config(directory, self.config_file.read_bytes())
        for temporary_file in list_temporary_files(self._path):
            if temporary_file.name.startswith(f".{self.config_file.name}."):
                erase(temporary_file)
        if self._is_separate:  # Remove files left from before the standalone service was enabled.
            self._agent_files.remove(self.config_file.name)
            self._agent_files.subdirectory(UPDATER_DIRECTORY).remove(self.config_file.name)
            self._agent_files.subdirectory(GENERATIONS_DIRECTORY).remove("journal.json")
        self.secret_directory = directory

    def erase_secrets(self) -> None:
        """Deletes `secret_directory` and its copy. Raises OSError."""
        self.secret_directory = None
        if tmpfs.is_owned_exclusively(self._on_tmpfs.parents[1]):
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
        """Returns the path at which the updater finds the target's payload."""
        if target.image_id:
            # The name includes all verified digests, so an existing archive can be reused.
            name = "-".join(map(_digest_hex, _image_digests(target)))
            return self._path / IMAGES_DIRECTORY / f"{name}.tar"
        return self._path / PAYLOADS_DIRECTORY / _digest_hex(target.payload)

    def provide_payload(self, target: Target) -> None:
        """Ensures that `payload_file` contains the verified payload. Raises PayloadUnusable or OSError."""
        file, digest = self.payload_file(target), target.payload
        if (self._is_separate or target.image_id) and file.exists():
            return
        if target.image_id:
            self._pack(target, file)
            return
        try:
            source = self._downloads.open(_digest_hex(digest))
        except OSError as error:
            problem = f"the artifact is not available on the node: {error.strerror}"
            raise PayloadUnusable(problem) from error
        with source:
            if self._is_separate:
                self._copy(source, digest, file)
            else:
                _verify_digest(source, digest)

    def discard_download(self, target: Target) -> None:
        """Deletes the downloaded payload so that the agent downloads it again. Raises OSError."""
        if not target.image_id:  # For an image, the packer has already deleted the corrupt blob.
            self._downloads.remove(_digest_hex(target.payload))

    def remove_copies(self) -> None:
        """Deletes copied payloads and packed images."""
        shutil.rmtree(self._path / IMAGES_DIRECTORY, ignore_errors=True)
        if self._is_separate:
            shutil.rmtree(self._path / PAYLOADS_DIRECTORY, ignore_errors=True)

    def erase(self) -> None:
        """Overwrites and deletes the work directory, because it may contain secrets. Raises OSError."""
        self.erase_secrets()
        if self._is_separate and self._path.exists():
            erase(self._path)

    def _pack(self, target: Target, file: Path) -> None:
        file.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        command = (sys.executable, "-P", "-m", "souverix.node.updates.image_archive")
        try:
            result = subprocess.run(
                [*command, self._state_dir, self._path.name, *_image_digests(target), file],
                stdin=subprocess.DEVNULL,
                stdout=subprocess.PIPE,
                errors="replace",
                timeout=PACK_TIMEOUT_S,
                check=False,
            )
        except subprocess.TimeoutExpired as error:
            raise PayloadUnusable("timed out while packing the image") from error
        if result.returncode:
            error_type = ImageRejected if result.returncode == EXIT_REJECTED else PayloadUnusable
            raise error_type(result.stdout.strip()[:MAX_REASON_CHARS] or "failed to pack the image")

    def _copy(self, source: BinaryIO, digest: str, file: Path) -> None:
        file.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        temp_path = file.with_name("draft")
        try:
            with temp_path.open("w+b") as temp_file:
                shutil.copyfileobj(source, temp_file)
                temp_file.seek(0)
                _verify_digest(temp_file, digest)
                os.fsync(temp_file.fileno())
            temp_path.replace(file)
        finally:
            temp_path.unlink(missing_ok=True)


def migrate_updater_files(components: AgentFiles, names: Iterable[str], work_dir: Path) -> None:
    """Copies the updaters' files from the agent's directory when `work_dir` is first used. Raises OSError.

    These files exist if the agent ran the updaters before the standalone service was enabled. They include the active
    configuration and the rollback target; without them, components would be restarted.
    """
    destination, temp_dir = work_dir / COMPONENTS_DIRECTORY, work_dir / "draft"
    if destination.exists():
        return
    erase(temp_dir)
    temp_dir.mkdir(mode=0o700)
    for name in names:
        source = components.subdirectory(name).subdirectory(UPDATER_DIRECTORY)
        if source.exists():
            source.copy_to(temp_dir / name / UPDATER_DIRECTORY)
    if any(temp_dir.iterdir()):
        os.sync()
    temp_dir.rename(destination)


def _image_digests(target: Target) -> tuple[str, str, str]:
    """Returns an image's digest, and the manifest digest and image ID that it must resolve to."""
    return target.release.digest if target.release else "", target.payload, target.image_id


def migrate_verification_state(state_dir: Path, work_dir: Path) -> None:
    """Copies the verification state from the agent's directory. Call before `migrate_updater_files`. Raises OSError."""
    source, destination = AgentFiles(state_dir, VERIFICATION_DIRECTORY), work_dir / VERIFICATION_DIRECTORY
    if work_dir == state_dir or (work_dir / COMPONENTS_DIRECTORY).exists() or not source.exists():
        return
    erase(destination)
    source.copy_to(destination)


def _digest_hex(digest: str) -> str:
    return digest.removeprefix("sha256:")


def _verify_digest(file: BinaryIO, digest: str) -> None:
    hasher = hashlib.sha256()
    try:
        while block := file.read(1024 * 1024):
            hasher.update(block)
    except OSError as error:
        raise PayloadUnusable(f"failed to read the artifact: {error.strerror}") from error
    if hasher.hexdigest() != _digest_hex(digest):
        raise PayloadUnusable("the artifact is corrupt")
