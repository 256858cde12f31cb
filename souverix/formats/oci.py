"""Reads the documents of container images, and checks the chain from an image's digest to its layers.

The digest of an image names an index or a manifest. An index names a manifest for each platform, and a manifest names a
configuration and layers, each by its digest. So a signature of the first digest covers all of them. The source is the
OCI Image Format Specification 1.1; Docker's schema 2 has the same structure.

This module does no I/O and needs only the standard library: nodes use it, too.
"""

from __future__ import annotations

import hashlib
import json
import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from typing import Any, NamedTuple

INDEX = "application/vnd.oci.image.index.v1+json"
MANIFEST = "application/vnd.oci.image.manifest.v1+json"

INDEX_TYPES = (INDEX, "application/vnd.docker.distribution.manifest.list.v2+json")
MANIFEST_TYPES = (MANIFEST, "application/vnd.docker.distribution.manifest.v2+json")
CONFIG_TYPES = (
    "application/vnd.oci.image.config.v1+json",
    "application/vnd.docker.container.image.v1+json",
)

#: Largest index, manifest or configuration, in bytes. Registries have this limit for manifests.
MAX_DOCUMENT_BYTES = 4 * 1024 * 1024

#: Most layers of an image. Docker allows 127, and the overlay file system of podman about as many.
MAX_LAYERS = 128

#: Most entries of an index. Large public images have about 20.
MAX_ENTRIES = 256

#: The variants that the bare name of an architecture stands for.
_BASE_VARIANTS = {"amd64": "v1", "arm64": "v8", "arm": "v7"}

_DIGEST = re.compile(r"sha256:[0-9a-f]{64}")

#: Returns the blob with a digest; of a large one, MAX_DOCUMENT_BYTES + 1 bytes are enough. Its errors pass through.
ReadBlob = Callable[[str], bytes]


class InvalidImage(ValueError):
    """A document is not the one that its digest names, is malformed, or has no image for the platform."""


class Descriptor(NamedTuple):
    """Names a blob."""

    media_type: str
    digest: str
    size_bytes: int
    #: In an index: the architecture of an image for Linux, as in `Image`. Empty: the entry is something else.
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
    #: Empty: it is an image, or the type of `config` tells what it is.
    artifact_type: str
    #: What the artifact is about. None: nothing.
    subject: Descriptor | None


@dataclass(frozen=True, slots=True)
class Image:
    """An image for one platform."""

    #: Such as "amd64" or "arm64". A variant other than the usual one is appended: "arm/v6".
    architecture: str
    #: None: the image has only one platform, and its digest is that of the manifest.
    index: Descriptor | None
    manifest: Descriptor
    config: Descriptor
    layers: tuple[Descriptor, ...]

    @property
    def id(self) -> str:
        """The digest of the configuration. Container engines call it the image id."""
        return self.config.digest

    @property
    def blobs(self) -> tuple[Descriptor, ...]:
        """All blobs from the image's digest to its layers, in this order, each once."""
        chain = filter(None, (self.index, self.manifest, self.config, *self.layers))
        return tuple({blob.digest: blob for blob in chain}.values())


def digest_of(data: bytes) -> str:
    """Returns the digest that names a blob."""
    return f"sha256:{hashlib.sha256(data).hexdigest()}"


def parse(data: bytes) -> Index | Manifest:
    """Reads an index or a manifest. The caller checks its digest. Raises InvalidImage."""
    document = _object_in(data)
    if document.get("schemaVersion") != 2 or ("manifests" in document) == ("config" in document):
        raise InvalidImage("this is neither an index nor a manifest of schema version 2")
    is_index = "manifests" in document
    types = INDEX_TYPES if is_index else MANIFEST_TYPES
    media_type = _field(document, "mediaType", str, types[0])
    if media_type not in types:
        raise InvalidImage(f"the media type {media_type[:100]!r} does not fit the document")
    if is_index:
        return Index(media_type, _descriptors(document, "manifests", MAX_ENTRIES))
    subject = document.get("subject")
    return Manifest(
        media_type,
        _descriptor(document["config"]),
        _descriptors(document, "layers", MAX_LAYERS),
        _field(document, "artifactType", str, ""),
        None if subject is None else _descriptor(subject),
    )


def images_in(digest: str, read: ReadBlob) -> list[Image]:
    """Returns the images for Linux that a digest names, one for each architecture. Raises InvalidImage.

    Each document is checked against the digest that names it. The layers are not read.
    """
    root, document = _root(digest, read)
    if isinstance(document, Manifest):
        return [_image(None, root, document, read)]
    if not (entries := _entries(document)):
        raise InvalidImage(f"{digest} has no image for Linux")
    return [_listed_image(root, entry, read) for entry in entries.values()]


def image_for(digest: str, architecture: str, read: ReadBlob) -> Image:
    """Like `images_in`, for one architecture. It reads no blob of another. Raises InvalidImage."""
    root, document = _root(digest, read)
    if isinstance(document, Manifest):
        image = _image(None, root, document, read)
        if image.architecture == architecture:
            return image
        offered = [image.architecture]
    else:
        entries = _entries(document)
        if architecture in entries:
            return _listed_image(root, entries[architecture], read)
        offered = list(entries)
    raise InvalidImage(
        f"the image is for {', '.join(offered)[:200] or 'no Linux'}, not for {architecture}"
    )


def _root(digest: str, read: ReadBlob) -> tuple[Descriptor, Index | Manifest]:
    data = _checked(digest, read)
    document = parse(data)
    return Descriptor(document.media_type, digest, len(data)), document


def _entries(index: Index) -> dict[str, Descriptor]:
    """The images of an index, by architecture. Of several, the first counts, as the specification says."""
    entries: dict[str, Descriptor] = {}
    for entry in index.manifests:
        if entry.architecture and entry.media_type in MANIFEST_TYPES:
            entries.setdefault(entry.architecture, entry)
    return entries


def _listed_image(index: Descriptor, entry: Descriptor, read: ReadBlob) -> Image:
    manifest = parse(_described(entry, read))
    if not isinstance(manifest, Manifest):
        raise InvalidImage(f"{entry.digest} is listed as a manifest, but is an index")
    image = _image(index, entry._replace(media_type=manifest.media_type), manifest, read)
    # Configurations often leave the variant out.
    if image.architecture.partition("/")[0] != entry.architecture.partition("/")[0]:
        raise InvalidImage(
            f"{entry.digest} is listed for {entry.architecture}, but is for {image.architecture}"
        )
    return replace(image, architecture=entry.architecture)


def _image(index: Descriptor | None, own: Descriptor, manifest: Manifest, read: ReadBlob) -> Image:
    if manifest.config.media_type not in CONFIG_TYPES:
        kind = manifest.artifact_type or manifest.config.media_type
        raise InvalidImage(f"{own.digest} is not a container image, but {kind[:100]!r}")
    architecture = _architecture(_object_in(_described(manifest.config, read)))
    if not architecture:
        raise InvalidImage(f"{own.digest} is not an image for Linux")
    return Image(architecture, index, own, manifest.config, manifest.layers)


def _checked(digest: str, read: ReadBlob) -> bytes:
    data = read(digest)
    if len(data) > MAX_DOCUMENT_BYTES:
        raise InvalidImage(f"{digest} has more than {MAX_DOCUMENT_BYTES} bytes")
    if digest_of(data) != digest:
        raise InvalidImage(f"the blob {digest} has another digest")
    return data


def _described(descriptor: Descriptor, read: ReadBlob) -> bytes:
    data = _checked(descriptor.digest, read)
    if len(data) != descriptor.size_bytes:
        raise InvalidImage(
            f"{descriptor.digest} has {len(data)} bytes, not {descriptor.size_bytes}"
        )
    return data


def _object_in(data: bytes) -> dict[str, Any]:
    if len(data) > MAX_DOCUMENT_BYTES:
        raise InvalidImage(f"the document has more than {MAX_DOCUMENT_BYTES} bytes")
    try:
        document = json.loads(data)
    except (ValueError, RecursionError) as error:
        raise InvalidImage(f"the document is not JSON: {error}") from error
    if not isinstance(document, dict):
        raise InvalidImage("the document is not a JSON object")
    return document


def _field(table: Mapping[str, Any], name: str, kind: type, default: object = None) -> Any:
    """A member of an object. Without a default, it is required. Go writes null for what is absent."""
    value = default if table.get(name) is None else table[name]
    if type(value) is not kind:
        raise InvalidImage(f"{name} is missing, or has the wrong type")
    return value


def _descriptors(table: Mapping[str, Any], name: str, limit: int) -> tuple[Descriptor, ...]:
    entries = _field(table, name, list, [])
    if len(entries) > limit:
        raise InvalidImage(f"the document has {len(entries)} {name}; at most {limit} are allowed")
    return tuple(map(_descriptor, entries))


def _descriptor(table: object) -> Descriptor:
    if not isinstance(table, dict):
        raise InvalidImage("a descriptor is not a JSON object")
    digest, size_bytes = _field(table, "digest", str), _field(table, "size", int)
    if not _DIGEST.fullmatch(digest):
        raise InvalidImage(f"{digest[:80]!r} is not a SHA-256 digest")
    if not 0 <= size_bytes < 2**63:
        raise InvalidImage(f"the size of {digest} is out of range")
    annotations = _field(table, "annotations", dict, {})
    return Descriptor(
        _field(table, "mediaType", str),
        digest,
        size_bytes,
        _architecture(_field(table, "platform", dict, {})),
        {name: _field(annotations, name, str) for name in annotations},
    )


def _architecture(platform: Mapping[str, Any]) -> str:
    """The architecture in a platform or a configuration; empty unless it is for Linux."""
    name, variant = (_field(platform, key, str, "") for key in ("architecture", "variant"))
    if platform.get("os") != "linux" or not name:
        return ""
    return name if variant in ("", _BASE_VARIANTS.get(name)) else f"{name}/{variant}"
