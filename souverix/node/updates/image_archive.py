"""Packs the image payloads downloaded by the agent into an OCI archive for an updater.

Usage: `python -P -m souverix.node.updates.image_archive STATE_DIR COMPONENT DIGEST MANIFEST ID ARCHIVE`

Only DIGEST is trusted. Its digest chain determines which payloads belong to the image, and each payload is hashed as it
is copied. Packing runs in a separate process to keep the updater service's memory use low.

On failure, it prints the reason. It exits with `EXIT_REJECTED` if the image can never be used on this node, and
with `EXIT_TEMPFAIL` otherwise.
"""

import hashlib
import io
import json
import os
import sys
import tarfile
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import BinaryIO

from souverix.formats import oci
from souverix.node.storage.agent_files import AgentFiles
from souverix.node.updates.declaration import COMPONENTS_DIRECTORY, PAYLOADS_DIRECTORY
from souverix.node.updates.updater import EXIT_REJECTED, EXIT_TEMPFAIL
from souverix.node.updates.work_directory import PayloadUnusable
from souverix.payloads.platforms import oci_architecture

#: Buffer size for copying layers.
COPY_BYTES = 1024 * 1024


class _HashingReader:
    """Wraps a file and hashes the bytes read from it."""

    def __init__(self, file: BinaryIO) -> None:
        self._file = file
        self.hasher = hashlib.sha256()

    def read(self, size_bytes: int = -1, /) -> bytes:
        """Returns the next bytes."""
        data = self._file.read(size_bytes)
        self.hasher.update(data)
        return data


class _DownloadedBlobs:
    """The payloads downloaded by the agent. Corrupt payloads are deleted so that the agent downloads them again."""

    def __init__(self, files: AgentFiles) -> None:
        self._files = files

    def read(self, digest: str) -> bytes:
        """Reads and verifies an image index, manifest or configuration. Raises PayloadUnusable or OSError."""
        with self._open(digest) as file:
            data = file.read(oci.MAX_DOCUMENT_BYTES)
        if oci.compute_digest(data) != digest:
            raise self._discard_corrupt(digest)
        return data

    def copy(self, blob: oci.Descriptor, archive: tarfile.TarFile) -> None:
        """Adds a blob to an archive. Raises PayloadUnusable, OSError."""
        name = blob.digest.removeprefix("sha256:")
        with self._open(blob.digest) as file:
            if os.fstat(file.fileno()).st_size != blob.size_bytes:
                raise self._discard_corrupt(blob.digest)
            reader = _HashingReader(file)
            archive.addfile(_tar_entry(f"blobs/sha256/{name}", blob.size_bytes), reader)
        if reader.hasher.hexdigest() != name:
            raise self._discard_corrupt(blob.digest)

    def _open(self, digest: str) -> BinaryIO:
        try:
            return self._files.open(digest.removeprefix("sha256:"))
        except OSError as error:
            raise PayloadUnusable(f"image blob {digest} is not available on the node: {error.strerror}") from error

    def _discard_corrupt(self, digest: str) -> PayloadUnusable:
        self._files.remove(digest.removeprefix("sha256:"))
        return PayloadUnusable(f"image blob {digest} is corrupt")


def pack(files: AgentFiles, digest: str, manifest_digest: str, image_id: str, path: Path) -> None:
    """Writes an OCI archive that contains only the image for this machine's platform.

    Args:
        files: The agent's payload directory.
        digest: The trusted digest of the image index or manifest.
        manifest_digest: The manifest digest that `digest` must resolve to on this platform.
        image_id: The configuration digest that `digest` must resolve to on this platform.
        path: The archive to create.

    Raises:
        InvalidImage: If the image is malformed, does not support this platform, or resolves to other digests.
        PayloadUnusable: If a blob is missing or corrupt.
        OSError: If reading or writing fails.
    """
    blobs = _DownloadedBlobs(files)
    image = oci.resolve_image(digest, oci_architecture(os.uname().machine), blobs.read)
    if image.id != image_id:
        raise oci.InvalidImage(f"the image ID of {digest} on {image.architecture} is {image.id}, expected {image_id}")
    manifest = image.manifest
    if manifest.digest != manifest_digest:
        raise oci.InvalidImage(
            f"the manifest of {digest} on {image.architecture} is {manifest.digest}, expected {manifest_digest}"
        )
    entry = {"mediaType": manifest.media_type, "digest": manifest.digest, "size": manifest.size_bytes}
    documents = {
        "oci-layout": {"imageLayoutVersion": "1.0.0"},
        "index.json": {"schemaVersion": 2, "manifests": [entry]},
    }
    # Include the PID, because a packer orphaned by a killed updater service may still be writing.
    temp_path = path.with_suffix(f".{os.getpid()}")
    try:
        with temp_path.open("wb") as file:
            with tarfile.TarFile(fileobj=file, mode="w", copybufsize=COPY_BYTES) as archive:
                for name, document in documents.items():
                    data = json.dumps(document).encode()
                    archive.addfile(_tar_entry(name, len(data)), io.BytesIO(data))
                for blob in replace(image, index=None).blobs:
                    blobs.copy(blob, archive)
            file.flush()
            os.fsync(file.fileno())
        temp_path.replace(path)
    finally:
        temp_path.unlink(missing_ok=True)


def _tar_entry(name: str, size_bytes: int) -> tarfile.TarInfo:
    member = tarfile.TarInfo(name)
    member.size = size_bytes
    return member


def main(arguments: Sequence[str]) -> int:
    """Packs the image and returns the exit code."""
    state_dir, component, digest, manifest_digest, image_id, archive = arguments
    files = AgentFiles(Path(state_dir), COMPONENTS_DIRECTORY, component, PAYLOADS_DIRECTORY)
    try:
        pack(files, digest, manifest_digest, image_id, Path(archive))
    except (oci.InvalidImage, PayloadUnusable, OSError) as error:
        sys.stdout.write(f"{error}\n")
        return EXIT_REJECTED if isinstance(error, oci.InvalidImage) else EXIT_TEMPFAIL
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
