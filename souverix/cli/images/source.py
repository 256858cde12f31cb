"""Where an image comes from. Nothing that a source returns is trusted: `Reader` checks and limits it."""

from __future__ import annotations

import hashlib
import shutil
from abc import ABC, abstractmethod
from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from contextlib import closing
from pathlib import Path

from souverix.cli.errors import NotIntact
from souverix.client.errors import BadInput
from souverix.formats import oci

#: Most bytes of the documents of one image that are held in memory: manifests, configurations and evidence.
MAX_DOCUMENTS_BYTES = 256 * 1024 * 1024

#: cosign 2 attaches signatures, attestations and SBOMs by the tag of the digest with these endings.
COSIGN_SUFFIXES = (".sig", ".att", ".sbom")

Chunks = Generator[bytes]


def tag_of(digest: str) -> str:
    """Returns the tag under which registries without a referrers API list what is attached to a digest."""
    return digest.replace(":", "-")


class Source(ABC):
    """A repository of a registry, or an OCI layout. Its methods raise BadInput and InvalidImage."""

    #: The name of the image without its path, and the tag and the digest that the user gave. Empty: none.
    name: str
    tag: str
    digest: str

    @abstractmethod
    def resolve(self) -> tuple[str, bytes]:
        """Returns the digest of the image, and the index or manifest that is said to have it."""

    @abstractmethod
    def manifest(self, digest: str) -> bytes:
        """Returns an index or a manifest."""

    @abstractmethod
    def blob(self, digest: str) -> Chunks:
        """Yields any other blob."""

    @abstractmethod
    def attached(self, digest: str) -> Iterable[bytes]:
        """Yields the manifests of what is attached to a digest."""

    def uri(self, digest: str) -> str:
        """Returns the name by which others can pull the image. Empty: it has none."""
        return ""


def joined(chunks: Chunks, max_bytes: int, what: str) -> bytes:
    """Returns the whole of a document. Raises InvalidImage if it is larger than `max_bytes`."""
    data = bytearray()
    with closing(chunks):
        for chunk in chunks:
            data += chunk
            if len(data) > max_bytes:
                raise oci.InvalidImage(f"{what} has more than {max_bytes} bytes")
    return bytes(data)


class Reader:
    """One image of a source. Its tag is resolved once; all else is read by digest, and checked against it.

    Its methods raise InvalidImage, NotIntact, and the errors of the source.
    """

    def __init__(self, source: Source) -> None:
        self._source = source
        self.digest, root = source.resolve()
        _check_digest(self.digest, oci.digest_of(root))
        self._documents = {self.digest: root}
        self._left_bytes = MAX_DOCUMENTS_BYTES
        document = oci.parse(root)
        #: The entries of the image's index, by digest.
        self.entries = {
            entry.digest: entry
            for entry in (document.manifests if isinstance(document, oci.Index) else ())
        }

    def images(self, architectures: Sequence[str]) -> list[oci.Image]:
        """Returns the images for some architectures; without any, for all that are no variant.

        Raises InvalidImage for a variant, such as arm/v6, because nodes select none.
        """
        named = [oci.image_for(self.digest, each, self.document) for each in architectures]
        images = named or oci.images_in(self.digest, self.document)
        usable = [image for image in images if "/" not in image.architecture]
        if not usable or len(usable) < len(named):
            variant = next(image.architecture for image in images if image not in usable)
            raise oci.InvalidImage(
                f"{variant[:100]} is a variant of an architecture, which no node selects"
            )
        return usable

    def document(self, digest: str, max_bytes: int = oci.MAX_DOCUMENT_BYTES) -> bytes:
        """Returns a manifest of the index, or a small blob."""
        if digest not in self._documents:
            if digest in self.entries:
                data = self._source.manifest(digest)
            else:
                data = joined(self._source.blob(digest), max_bytes, digest)
            _check_digest(digest, oci.digest_of(data))
            self._documents[digest] = self._counted(data)
        return self._documents[digest]

    def attached(self, digest: str) -> Iterator[bytes]:
        """Returns the manifests of what is attached to a digest."""
        return map(self._counted, self._source.attached(digest))

    def save(self, blob: oci.Descriptor, path: Path, advance: Callable[[int], object]) -> None:
        """Writes a blob, and tells `advance` the size of each piece. Raises BadInput, InvalidImage, OSError."""
        if blob.size_bytes > shutil.disk_usage(path.parent).free:
            raise BadInput(
                f"{blob.digest} has {blob.size_bytes} bytes, for which {path.parent} has no room",
                "set TMPDIR to a directory with room for the largest layer",
            )
        if blob.digest in self._documents:
            path.write_bytes(self._documents[blob.digest])
            return
        hasher = hashlib.sha256()
        with path.open("wb") as file, closing(self._source.blob(blob.digest)) as chunks:
            for chunk in chunks:
                if file.tell() + len(chunk) > blob.size_bytes:
                    raise oci.InvalidImage(f"{blob.digest} has more than {blob.size_bytes} bytes")
                hasher.update(chunk)
                advance(file.write(chunk))
        _check_digest(blob.digest, f"sha256:{hasher.hexdigest()}")
        if (size_bytes := path.stat().st_size) != blob.size_bytes:
            raise oci.InvalidImage(f"{blob.digest} has {size_bytes} bytes, not {blob.size_bytes}")

    def _counted(self, data: bytes) -> bytes:
        self._left_bytes -= len(data)
        if self._left_bytes < 0:
            raise oci.InvalidImage(f"its documents have more than {MAX_DOCUMENTS_BYTES} bytes")
        return data


def _check_digest(expected: str, actual: str) -> None:
    if actual != expected:
        raise NotIntact(f"{expected} is damaged or was replaced: its content has {actual}")
