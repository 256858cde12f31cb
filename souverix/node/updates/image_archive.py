"""`python -P -m souverix.node.updates.image_archive STATE_DIR COMPONENT DIGEST MANIFEST ID ARCHIVE`: packs an image.

It turns the payloads that the agent has fetched into an OCI archive for an updater. Only DIGEST is trusted: the chain
from there decides which payloads belong to the image, and each one is hashed as it is copied. It is a process of its
own, so that the updating process stays small.

It prints why it fails. Its exit code is EXIT_REFUSED if the image can never be used here, and otherwise EXIT_TEMPFAIL.
"""

from __future__ import annotations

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
from souverix.node.updates.updater import EXIT_REFUSED, EXIT_TEMPFAIL
from souverix.node.updates.work_directory import PayloadUnusable
from souverix.payloads.platforms import oci_architecture

#: Size of the pieces in which layers are copied.
COPY_BYTES = 1024 * 1024


class _Hashing:
    """Reads a file, and hashes what was read."""

    def __init__(self, file: BinaryIO) -> None:
        self._file = file
        self.hasher = hashlib.sha256()

    def read(self, size_bytes: int = -1, /) -> bytes:
        """Returns the next bytes."""
        data = self._file.read(size_bytes)
        self.hasher.update(data)
        return data


class _Fetched:
    """The agent's payloads. A damaged one is deleted, so that the agent fetches it again."""

    def __init__(self, files: AgentFiles) -> None:
        self._files = files

    def read(self, digest: str) -> bytes:
        """Returns a document of the image. Raises PayloadUnusable, OSError."""
        with self._open(digest) as file:
            data = file.read(oci.MAX_DOCUMENT_BYTES)
        if oci.compute_digest(data) != digest:
            raise self._damaged(digest)
        return data

    def copy(self, blob: oci.Descriptor, archive: tarfile.TarFile) -> None:
        """Adds a blob to an archive. Raises PayloadUnusable, OSError."""
        name = blob.digest.removeprefix("sha256:")
        with self._open(blob.digest) as file:
            if os.fstat(file.fileno()).st_size != blob.size_bytes:
                raise self._damaged(blob.digest)
            hashing = _Hashing(file)
            archive.addfile(_member(f"blobs/sha256/{name}", blob.size_bytes), hashing)
        if hashing.hasher.hexdigest() != name:
            raise self._damaged(blob.digest)

    def _open(self, digest: str) -> BinaryIO:
        try:
            return self._files.open(digest.removeprefix("sha256:"))
        except OSError as error:
            raise PayloadUnusable(f"{digest} of the image is not here: {error.strerror}") from error

    def _damaged(self, digest: str) -> PayloadUnusable:
        self._files.remove(digest.removeprefix("sha256:"))
        return PayloadUnusable(f"{digest} of the image is damaged")


def pack(files: AgentFiles, digest: str, manifest_digest: str, image_id: str, path: Path) -> None:
    """Writes the archive of this machine's image. Raises InvalidImage, PayloadUnusable, OSError.

    The archive has no index of platforms, so the container engine has no choice to make.
    """
    fetched = _Fetched(files)
    image = oci.resolve_image(digest, oci_architecture(os.uname().machine), fetched.read)
    if image.id != image_id:
        raise oci.InvalidImage(
            f"the image id of {digest} on {image.architecture} is {image.id}, not {image_id}"
        )
    manifest = image.manifest
    if manifest.digest != manifest_digest:
        raise oci.InvalidImage(
            f"the manifest of {digest} on {image.architecture} is {manifest.digest}, not {manifest_digest}"
        )
    entry = {
        "mediaType": manifest.media_type,
        "digest": manifest.digest,
        "size": manifest.size_bytes,
    }
    documents = {
        "oci-layout": {"imageLayoutVersion": "1.0.0"},
        "index.json": {"schemaVersion": 2, "manifests": [entry]},
    }
    # The packer of an updating process that was killed may still write its own draft.
    draft = path.with_suffix(f".{os.getpid()}")
    try:
        with draft.open("wb") as file:
            with tarfile.TarFile(fileobj=file, mode="w", copybufsize=COPY_BYTES) as archive:
                for name, document in documents.items():
                    data = json.dumps(document).encode()
                    archive.addfile(_member(name, len(data)), io.BytesIO(data))
                for blob in replace(image, index=None).blobs:
                    fetched.copy(blob, archive)
            file.flush()
            os.fsync(file.fileno())
        draft.replace(path)
    finally:
        draft.unlink(missing_ok=True)


def _member(name: str, size_bytes: int) -> tarfile.TarInfo:
    member = tarfile.TarInfo(name)
    member.size = size_bytes
    return member


def main(arguments: Sequence[str]) -> int:
    """Returns the exit code."""
    state_dir, component, digest, manifest_digest, image_id, archive = arguments
    files = AgentFiles(Path(state_dir), COMPONENTS_DIRECTORY, component, PAYLOADS_DIRECTORY)
    try:
        pack(files, digest, manifest_digest, image_id, Path(archive))
    except (oci.InvalidImage, PayloadUnusable, OSError) as error:
        sys.stdout.write(f"{error}\n")
        return EXIT_REFUSED if isinstance(error, oci.InvalidImage) else EXIT_TEMPFAIL
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
