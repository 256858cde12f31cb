"""Reads images from a directory written by skopeo, oras, podman or cosign (OCI Image Layout Specification 1.1)."""

import contextlib
import re
from collections.abc import Iterator
from functools import cached_property
from pathlib import Path

from souverix.cli.images.source import COSIGN_SUFFIXES, Chunks, Source, fallback_tag, join_chunks
from souverix.client.errors import BadInput
from souverix.formats import oci

PREFIX = "oci:"

#: Larger blobs are skipped when searching for referrers. A signature manifest is about 1 kB.
MAX_REFERRER_BYTES = 64 * 1024

CHUNK_BYTES = 1024 * 1024

_REFERENCE_PATTERN = re.compile(r"(.*?)(?::([^:/@]+))?(?:@(sha256:[0-9a-f]{64}))?\Z", re.DOTALL)

#: The annotation values that `cosign save` uses for cosign 2 signatures and attestations.
_COSIGN_KINDS = ("dev.cosignproject.cosign/sigs", "dev.cosignproject.cosign/atts")


class Layout(Source):
    """An image referenced as oci:DIRECTORY[:TAG][@DIGEST]. Tag and digest are optional if the layout has one image."""

    def __init__(self, reference: str) -> None:
        directory, self.tag, self.digest = _REFERENCE_PATTERN.findall(reference.removeprefix(PREFIX))[0]
        self._directory = Path(directory)
        self.name = self._directory.resolve().name
        if not (self._directory / "index.json").is_file():
            raise BadInput(
                f"{self._directory} is not an OCI layout: it has no index.json",
                "specify the layout directory; if you have an archive, extract it with tar first",
            )
        index = oci.parse(self._read(self._directory / "index.json"))
        self._entries = index.manifests if isinstance(index, oci.Index) else ()

    def resolve(self) -> tuple[str, bytes]:
        """See `Source.resolve`. Uses the tag in the layout if the reference has none. Raises BadInput."""
        if not self.digest:
            images = [entry for entry in self._entries if self._is_image(entry)]
            matches = [entry for entry in images if self.tag in ("", _get_entry_tag(entry))]
            if len({entry.digest for entry in matches}) != 1:
                available_images = ", ".join(_get_entry_tag(entry) or entry.digest for entry in images)
                raise BadInput(
                    f"the reference must match exactly one image in {self._directory}; available "
                    f"images: {available_images[:500] or 'none'}",
                    "use oci:DIRECTORY:TAG or oci:DIRECTORY@DIGEST",
                )
            self.digest, self.tag = matches[0].digest, _get_entry_tag(matches[0])
        return self.digest, self.manifest(self.digest)

    def manifest(self, digest: str) -> bytes:
        """See `Source.manifest`."""
        return join_chunks(self.blob(digest), oci.MAX_DOCUMENT_BYTES, digest)

    def blob(self, digest: str) -> Chunks:
        """See `Source.blob`. Raises BadInput."""
        path = self._directory / "blobs" / digest.replace(":", "/")
        if not path.is_file():
            raise BadInput(
                f"blob {digest} not found in {self._directory}",
                "copy the complete image, or use --architecture to select the platforms that are present",
            )
        return _read_chunks(path)

    def attached(self, digest: str) -> Iterator[bytes]:
        """Yields the signature, attestation and SBOM manifests attached to a digest."""
        tags = [fallback_tag(digest) + suffix for suffix in COSIGN_SUFFIXES]
        for entry in self._entries:
            is_cosign_entry = digest == self.digest and entry.annotations.get("kind") in _COSIGN_KINDS
            if is_cosign_entry or _get_entry_tag(entry) in tags:
                yield self.manifest(entry.digest)
        yield from (self._read(path) for path, subject in self._referrers.items() if subject == digest)

    @cached_property
    def _referrers(self) -> dict[Path, str]:
        """The subject digest of each referrer manifest, by path. `cosign save` omits referrers from index.json."""
        subjects = {}
        for path in sorted(self._directory.glob("blobs/sha256/*")):
            if path.is_file() and path.stat().st_size <= MAX_REFERRER_BYTES:
                with contextlib.suppress(oci.InvalidImage):
                    document = oci.parse(self._read(path))
                    if isinstance(document, oci.Manifest) and document.subject:
                        subjects[path] = document.subject.digest
        return subjects

    def _is_image(self, entry: oci.Descriptor) -> bool:
        """Returns whether an index entry is a top-level image rather than an attachment or a per-platform manifest."""
        return not (
            entry.annotations.get("kind") in _COSIGN_KINDS
            or _get_entry_tag(entry).startswith("sha256-")
            or self._directory / "blobs" / entry.digest.replace(":", "/") in self._referrers
            or (entry.architecture and not _get_entry_tag(entry) and any(map(_get_entry_tag, self._entries)))
        )

    @staticmethod
    def _read(path: Path) -> bytes:
        return join_chunks(_read_chunks(path), oci.MAX_DOCUMENT_BYTES, str(path))


def _get_entry_tag(entry: oci.Descriptor) -> str:
    """Returns an index entry's tag. Some tools store the full image name instead of just the tag."""
    return entry.annotations.get("org.opencontainers.image.ref.name", "").rpartition(":")[2]


def _read_chunks(path: Path) -> Chunks:
    with path.open("rb") as file:
        while chunk := file.read(CHUNK_BYTES):
            yield chunk
