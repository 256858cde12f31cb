"""Parses OCI image metadata and verifies the digest chain from an image to its layers.

An image digest identifies an index or a manifest. An index references one manifest per platform, and a manifest
references a configuration and layers, all by digest. A signature over the image digest therefore covers all of them.
See the OCI Image Format Specification 1.1; Docker's schema 2 has the same structure.

Nodes also use this module, so it does no I/O and depends only on the standard library.
"""

import hashlib
import json
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from typing import Any, NamedTuple

from souverix.formatting import quote_truncated
from souverix.trust.digests import is_digest

INDEX = "application/vnd.oci.image.index.v1+json"
MANIFEST = "application/vnd.oci.image.manifest.v1+json"

INDEX_TYPES = (INDEX, "application/vnd.docker.distribution.manifest.list.v2+json")
MANIFEST_TYPES = (MANIFEST, "application/vnd.docker.distribution.manifest.v2+json")
CONFIG_TYPES = ("application/vnd.oci.image.config.v1+json", "application/vnd.docker.container.image.v1+json")

#: Maximum size of an index, manifest or configuration. Registries apply the same limit to manifests.
MAX_DOCUMENT_BYTES = 4 * 1024 * 1024

#: Maximum number of layers. Docker allows 127, and podman's overlay driver has a similar limit.
MAX_LAYERS = 128

#: Maximum number of index entries. Large public images have about 20.
MAX_ENTRIES = 256

#: The default variant of each architecture.
_BASE_VARIANTS = {"amd64": "v1", "arm64": "v8", "arm": "v7"}

#: Reads a blob by digest, optionally truncated to MAX_DOCUMENT_BYTES + 1 bytes. Its exceptions propagate.
ReadBlob = Callable[[str], bytes]


class InvalidImage(ValueError):
    """A document is malformed, does not match its digest, or has no image for the platform."""


class Descriptor(NamedTuple):
    """An OCI content descriptor, which references a blob."""

    media_type: str
    digest: str
    size_bytes: int
    #: For an index entry that is a Linux image, the architecture as in `Image`. Otherwise empty.
    architecture: str = ""
    annotations: Mapping[str, str] = {}


class Index(NamedTuple):
    """A list of manifests."""

    media_type: str
    manifests: tuple[Descriptor, ...]


class Manifest(NamedTuple):
    """The blobs of an image for one platform, or of another artifact, such as a signature."""

    media_type: str
    config: Descriptor
    layers: tuple[Descriptor, ...]
    #: Empty for images, and for artifacts that are identified by the media type of `config`.
    artifact_type: str
    #: The manifest that this artifact refers to, if any.
    subject: Descriptor | None


@dataclass(frozen=True, slots=True)
class Image:
    """An image for one platform."""

    #: For example "amd64" or "arm64". A non-default variant is appended, as in "arm/v6".
    architecture: str
    #: None for a single-platform image, whose digest is the manifest digest.
    index: Descriptor | None
    manifest: Descriptor
    config: Descriptor
    layers: tuple[Descriptor, ...]

    @property
    def id(self) -> str:
        """The configuration digest, which container engines call the image ID."""
        return self.config.digest

    @property
    def blobs(self) -> tuple[Descriptor, ...]:
        """The index, manifest, configuration and layers, in that order and without duplicates."""
        chain = filter(None, (self.index, self.manifest, self.config, *self.layers))
        return tuple({blob.digest: blob for blob in chain}.values())


def compute_digest(data: bytes) -> str:
    """Returns the SHA-256 digest of a blob."""
    return f"sha256:{hashlib.sha256(data).hexdigest()}"


def parse(data: bytes) -> Index | Manifest:
    """Parses an index or a manifest. The caller verifies its digest. Raises InvalidImage."""
    document = _parse_json_object(data)
    if document.get("schemaVersion") != 2 or ("manifests" in document) == ("config" in document):
        raise InvalidImage("the document is not an image index or manifest with schema version 2")
    is_index = "manifests" in document
    types = INDEX_TYPES if is_index else MANIFEST_TYPES
    media_type = _get_field(document, "mediaType", str, types[0])
    if media_type not in types:
        raise InvalidImage(f"media type {media_type[:100]!r} does not match the document's content")
    if is_index:
        return Index(media_type, _parse_descriptors(document, "manifests", MAX_ENTRIES))
    subject = document.get("subject")
    return Manifest(
        media_type,
        _parse_descriptor(document["config"]),
        _parse_descriptors(document, "layers", MAX_LAYERS),
        _get_field(document, "artifactType", str, ""),
        None if subject is None else _parse_descriptor(subject),
    )


def resolve_images(digest: str, read: ReadBlob) -> list[Image]:
    """Resolves a digest to its Linux images, one per architecture. Raises InvalidImage.

    Each document is verified against its digest. Layers are not read.
    """
    root, document = _read_root(digest, read)
    if isinstance(document, Manifest):
        return [_build_image(None, root, document, read)]
    if not (entries := _entries_by_architecture(document)):
        raise InvalidImage(f"{digest} contains no Linux image")
    return [_read_index_entry(root, entry, read) for entry in entries.values()]


def resolve_image(digest: str, architecture: str, read: ReadBlob) -> Image:
    """Like `resolve_images`, but reads only the blobs of one architecture. Raises InvalidImage."""
    root, document = _read_root(digest, read)
    if isinstance(document, Manifest):
        image = _build_image(None, root, document, read)
        if image.architecture == architecture:
            return image
        architectures = [image.architecture]
    else:
        entries = _entries_by_architecture(document)
        if architecture in entries:
            return _read_index_entry(root, entries[architecture], read)
        architectures = list(entries)
    raise InvalidImage(
        f"the image does not support {architecture} (available: "
        f"{', '.join(architectures)[:200] or 'no Linux platform'})"
    )


def _read_root(digest: str, read: ReadBlob) -> tuple[Descriptor, Index | Manifest]:
    data = _read_verified_blob(digest, read)
    document = parse(data)
    return Descriptor(document.media_type, digest, len(data)), document


def _entries_by_architecture(index: Index) -> dict[str, Descriptor]:
    """Returns an index's images by architecture. The first matching entry wins, as the specification recommends."""
    entries: dict[str, Descriptor] = {}
    for entry in index.manifests:
        if entry.architecture and entry.media_type in MANIFEST_TYPES:
            entries.setdefault(entry.architecture, entry)
    return entries


def _read_index_entry(index: Descriptor, entry: Descriptor, read: ReadBlob) -> Image:
    manifest = parse(_read_by_descriptor(entry, read))
    if not isinstance(manifest, Manifest):
        raise InvalidImage(f"{entry.digest} is listed as a manifest, but is an index")
    image = _build_image(index, entry._replace(media_type=manifest.media_type), manifest, read)
    # Image configurations often omit the variant.
    if image.architecture.partition("/")[0] != entry.architecture.partition("/")[0]:
        raise InvalidImage(
            f"the index lists {entry.digest} as {entry.architecture}, but the image is built for {image.architecture}"
        )
    return replace(image, architecture=entry.architecture)


def _build_image(index: Descriptor | None, descriptor: Descriptor, manifest: Manifest, read: ReadBlob) -> Image:
    if manifest.config.media_type not in CONFIG_TYPES:
        kind = manifest.artifact_type or manifest.config.media_type
        raise InvalidImage(f"{descriptor.digest} is not a container image (type {kind[:100]!r})")
    architecture = _parse_architecture(_parse_json_object(_read_by_descriptor(manifest.config, read)))
    if not architecture:
        raise InvalidImage(f"{descriptor.digest} is not a Linux image")
    return Image(architecture, index, descriptor, manifest.config, manifest.layers)


def _read_verified_blob(digest: str, read: ReadBlob) -> bytes:
    data = read(digest)
    if len(data) > MAX_DOCUMENT_BYTES:
        raise InvalidImage(f"document {digest} exceeds {MAX_DOCUMENT_BYTES} bytes")
    if compute_digest(data) != digest:
        raise InvalidImage(f"blob {digest} does not match its digest")
    return data


def _read_by_descriptor(descriptor: Descriptor, read: ReadBlob) -> bytes:
    data = _read_verified_blob(descriptor.digest, read)
    if len(data) != descriptor.size_bytes:
        raise InvalidImage(f"blob {descriptor.digest} has {len(data)} bytes, expected {descriptor.size_bytes}")
    return data


def _parse_json_object(data: bytes) -> dict[str, Any]:
    if len(data) > MAX_DOCUMENT_BYTES:
        raise InvalidImage(f"the document exceeds {MAX_DOCUMENT_BYTES} bytes")
    try:
        document = json.loads(data)
    except (ValueError, RecursionError) as error:
        raise InvalidImage(f"the document is not valid JSON: {error}") from error
    if not isinstance(document, dict):
        raise InvalidImage("the document is not a JSON object")
    return document


def _get_field(table: Mapping[str, Any], name: str, kind: type, default: object = None) -> Any:
    """Returns a JSON field, which is required unless it has a default. Go writes null for absent fields."""
    value = default if table.get(name) is None else table[name]
    if type(value) is not kind:
        raise InvalidImage(f"field {name} is missing or has the wrong type")
    return value


def _parse_descriptors(table: Mapping[str, Any], name: str, limit: int) -> tuple[Descriptor, ...]:
    entries = _get_field(table, name, list, [])
    if len(entries) > limit:
        raise InvalidImage(f"the document has {len(entries)} {name}; at most {limit} are allowed")
    return tuple(map(_parse_descriptor, entries))


def _parse_descriptor(table: object) -> Descriptor:
    if not isinstance(table, dict):
        raise InvalidImage("a descriptor is not a JSON object")
    digest, size_bytes = _get_field(table, "digest", str), _get_field(table, "size", int)
    if not is_digest(digest):
        raise InvalidImage(f"{quote_truncated(digest)} is not a SHA-256 digest")
    if not 0 <= size_bytes < 2**63:
        raise InvalidImage(f"the size of {digest} is out of range")
    annotations = _get_field(table, "annotations", dict, {})
    return Descriptor(
        _get_field(table, "mediaType", str),
        digest,
        size_bytes,
        _parse_architecture(_get_field(table, "platform", dict, {})),
        {name: _get_field(annotations, name, str) for name in annotations},
    )


def _parse_architecture(platform: Mapping[str, Any]) -> str:
    """Returns the architecture of a platform or image configuration, or an empty string if the OS is not Linux."""
    name, variant = (_get_field(platform, key, str, "") for key in ("architecture", "variant"))
    if platform.get("os") != "linux" or not name:
        return ""
    return name if variant in ("", _BASE_VARIANTS.get(name)) else f"{name}/{variant}"
