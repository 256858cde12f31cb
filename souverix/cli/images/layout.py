"""An image in a directory (OCI Image Layout Specification 1.1), as skopeo, oras, podman and cosign write it."""

from __future__ import annotations

import contextlib
import re
from collections.abc import Iterator
from functools import cached_property
from pathlib import Path

from souverix.cli.images.source import COSIGN_SUFFIXES, Chunks, Source, joined, tag_of
from souverix.client.errors import BadInput
from souverix.formats import oci

PREFIX = "oci:"

#: Larger blobs are not searched for a subject. The manifest of a signature has 1 kB.
MAX_REFERRER_BYTES = 64 * 1024

PIECE_BYTES = 1024 * 1024

_REFERENCE = re.compile(r"(.*?)(?::([^:/@]+))?(?:@(sha256:[0-9a-f]{64}))?\Z", re.DOTALL)

#: How `cosign save` marks the signatures and attestations of cosign 2.
_COSIGN_KINDS = ("dev.cosignproject.cosign/sigs", "dev.cosignproject.cosign/atts")


class Layout(Source):
    """The image oci:DIRECTORY[:TAG][@DIGEST]. A layout with one image needs neither tag nor digest."""

    def __init__(self, reference: str) -> None:
        directory, self.tag, self.digest = _REFERENCE.findall(reference.removeprefix(PREFIX))[0]
        self._directory = Path(directory)
        self.name = self._directory.resolve().name
        if not (self._directory / "index.json").is_file():
            raise BadInput(
                f"{self._directory} is not an OCI layout: it has no index.json",
                "give the directory; unpack an archive with tar first",
            )
        index = oci.parse(self._read(self._directory / "index.json"))
        self._entries = index.manifests if isinstance(index, oci.Index) else ()

    def resolve(self) -> tuple[str, bytes]:
        """See `Source.resolve`. It takes the image's tag from the layout, if the user gave none. Raises BadInput."""
        if not self.digest:
            images = [entry for entry in self._entries if self._is_image(entry)]
            named = [entry for entry in images if self.tag in ("", _tag(entry))]
            if len({entry.digest for entry in named}) != 1:
                offered = ", ".join(_tag(entry) or entry.digest for entry in images)
                raise BadInput(
                    f"the reference names no single image of {self._directory}, which has: {offered[:500] or 'none'}",
                    "write oci:DIRECTORY:TAG or oci:DIRECTORY@DIGEST",
                )
            self.digest, self.tag = named[0].digest, _tag(named[0])
        return self.digest, self.manifest(self.digest)

    def manifest(self, digest: str) -> bytes:
        """See `Source.manifest`."""
        return joined(self.blob(digest), oci.MAX_DOCUMENT_BYTES, digest)

    def blob(self, digest: str) -> Chunks:
        """See `Source.blob`. Raises BadInput."""
        path = self._directory / "blobs" / digest.replace(":", "/")
        if not path.is_file():
            raise BadInput(
                f"{self._directory} lacks {digest}",
                "copy the whole image, or choose the platforms that it has with --architecture",
            )
        return _chunks(path)

    def attached(self, digest: str) -> Iterator[bytes]:
        """See `Source.attached`."""
        tags = [tag_of(digest) + suffix for suffix in COSIGN_SUFFIXES]
        for entry in self._entries:
            is_saved = digest == self.digest and entry.annotations.get("kind") in _COSIGN_KINDS
            if is_saved or _tag(entry) in tags:
                yield self.manifest(entry.digest)
        yield from (self._read(path) for path, about in self._referrers.items() if about == digest)

    @cached_property
    def _referrers(self) -> dict[Path, str]:
        """The manifests that have a subject, with its digest. `cosign save` does not list them in index.json."""
        subjects = {}
        for path in sorted(self._directory.glob("blobs/sha256/*")):
            if path.is_file() and path.stat().st_size <= MAX_REFERRER_BYTES:
                with contextlib.suppress(oci.InvalidImage):
                    document = oci.parse(self._read(path))
                    if isinstance(document, oci.Manifest) and document.subject:
                        subjects[path] = document.subject.digest
        return subjects

    def _is_image(self, entry: oci.Descriptor) -> bool:
        return not (
            entry.annotations.get("kind") in _COSIGN_KINDS
            or _tag(entry).startswith("sha256-")
            or self._directory / "blobs" / entry.digest.replace(":", "/") in self._referrers
            or (entry.architecture and not _tag(entry) and any(map(_tag, self._entries)))
        )

    @staticmethod
    def _read(path: Path) -> bytes:
        return joined(_chunks(path), oci.MAX_DOCUMENT_BYTES, str(path))


def _tag(entry: oci.Descriptor) -> str:
    """Some tools write the whole name of the image in place of its tag."""
    return entry.annotations.get("org.opencontainers.image.ref.name", "").rpartition(":")[2]


def _chunks(path: Path) -> Chunks:
    with path.open("rb") as file:
        while chunk := file.read(PIECE_BYTES):
            yield chunk
