"""Image sources. Their data is untrusted, so `ImageReader` verifies digests and enforces size limits."""

import hashlib
import shutil
from abc import ABC, abstractmethod
from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from contextlib import closing
from pathlib import Path

from souverix.cli.errors import IntegrityError
from souverix.client.errors import BadInput
from souverix.formats import oci

#: Maximum total size of an image's in-memory documents: manifests, configurations and evidence.
MAX_DOCUMENTS_BYTES = 256 * 1024 * 1024

#: cosign 2 stores signatures, attestations and SBOMs under a digest's fallback tag plus one of these suffixes.
COSIGN_SUFFIXES = (".sig", ".att", ".sbom")

Chunks = Generator[bytes]


def fallback_tag(digest: str) -> str:
    """Returns the fallback tag that lists a digest's attachments in registries without the referrers API."""
    return digest.replace(":", "-")


class Source(ABC):
    """A registry repository or an OCI layout. Methods raise BadInput and InvalidImage."""

    #: The image's base name, and the tag and digest from the reference (empty if not specified).
    name: str
    tag: str
    digest: str

    @abstractmethod
    def resolve(self) -> tuple[str, bytes]:
        """Returns the image digest and the corresponding index or manifest, which is not yet verified."""

    @abstractmethod
    def manifest(self, digest: str) -> bytes:
        """Returns an index or a manifest."""

    @abstractmethod
    def blob(self, digest: str) -> Chunks:
        """Yields the content of a blob in chunks."""

    @abstractmethod
    def attached(self, digest: str) -> Iterable[bytes]:
        """Yields the manifests attached to a digest."""

    def uri(self, digest: str) -> str:
        """Returns a reference for pulling the image, or an empty string if there is none."""
        return ""


def join_chunks(chunks: Chunks, max_bytes: int, description: str) -> bytes:
    """Concatenates the chunks of a document. Raises InvalidImage if it exceeds `max_bytes`."""
    data = bytearray()
    with closing(chunks):
        for chunk in chunks:
            data += chunk
            if len(data) > max_bytes:
                raise oci.InvalidImage(f"{description} exceeds {max_bytes} bytes")
    return bytes(data)


class ImageReader:
    """Reads one image from a source. The tag is resolved once; all other content is fetched and verified by digest.

    Methods raise InvalidImage, IntegrityError and any error from the source.
    """

    def __init__(self, source: Source) -> None:
        self._source = source
        self.digest, root = source.resolve()
        _check_digest(self.digest, oci.compute_digest(root))
        self._documents = {self.digest: root}
        self._remaining_bytes = MAX_DOCUMENTS_BYTES
        document = oci.parse(root)
        #: The entries of the image's index, by digest.
        self.entries = {
            entry.digest: entry for entry in (document.manifests if isinstance(document, oci.Index) else ())
        }

    def images(self, architectures: Sequence[str]) -> list[oci.Image]:
        """Returns the images for the given architectures. By default, returns all images except architecture variants.

        Raises InvalidImage if a variant, such as arm/v6, is requested, because nodes do not support variants.
        """
        requested_images = [
            oci.resolve_image(self.digest, architecture, self.document) for architecture in architectures
        ]
        images = requested_images or oci.resolve_images(self.digest, self.document)
        usable_images = [image for image in images if "/" not in image.architecture]
        if not usable_images or len(usable_images) < len(requested_images):
            variant = next(image.architecture for image in images if image not in usable_images)
            raise oci.InvalidImage(f"unsupported platform {variant[:100]}: nodes do not support architecture variants")
        return usable_images

    def document(self, digest: str, max_bytes: int = oci.MAX_DOCUMENT_BYTES) -> bytes:
        """Returns a manifest from the index or a small blob, after verifying its digest."""
        if digest not in self._documents:
            if digest in self.entries:
                data = self._source.manifest(digest)
            else:
                data = join_chunks(self._source.blob(digest), max_bytes, digest)
            _check_digest(digest, oci.compute_digest(data))
            self._documents[digest] = self._charge_size_limit(data)
        return self._documents[digest]

    def attached(self, digest: str) -> Iterator[bytes]:
        """Returns the manifests attached to a digest."""
        return map(self._charge_size_limit, self._source.attached(digest))

    def save(self, blob: oci.Descriptor, path: Path, on_progress: Callable[[int], object]) -> None:
        """Writes a blob to `path`, calling `on_progress` with the size of each chunk in bytes.

        Raises BadInput, InvalidImage and OSError.
        """
        if blob.size_bytes > shutil.disk_usage(path.parent).free:
            raise BadInput(
                f"not enough free space in {path.parent} for blob {blob.digest} ({blob.size_bytes} bytes)",
                "set TMPDIR to a directory with enough free space for the largest layer",
            )
        if blob.digest in self._documents:
            path.write_bytes(self._documents[blob.digest])
            return
        hasher = hashlib.sha256()
        with path.open("wb") as file, closing(self._source.blob(blob.digest)) as chunks:
            for chunk in chunks:
                if file.tell() + len(chunk) > blob.size_bytes:
                    raise oci.InvalidImage(f"blob {blob.digest} exceeds its declared size of {blob.size_bytes} bytes")
                hasher.update(chunk)
                on_progress(file.write(chunk))
        _check_digest(blob.digest, f"sha256:{hasher.hexdigest()}")
        if (size_bytes := path.stat().st_size) != blob.size_bytes:
            raise oci.InvalidImage(
                f"size mismatch for blob {blob.digest}: expected {blob.size_bytes} bytes, got {size_bytes}"
            )

    def _charge_size_limit(self, data: bytes) -> bytes:
        """Counts `data` against the total metadata size limit and returns it unchanged. Raises InvalidImage."""
        self._remaining_bytes -= len(data)
        if self._remaining_bytes < 0:
            raise oci.InvalidImage(f"the image's metadata exceeds {MAX_DOCUMENTS_BYTES} bytes")
        return data


def _check_digest(expected: str, actual: str) -> None:
    if actual != expected:
        raise IntegrityError(
            f"digest mismatch: expected {expected}, got {actual}; the content is corrupt or was replaced"
        )
