"""Builds small container images as registry blobs."""

import gzip
import json
from collections.abc import Mapping, Sequence
from typing import Any

from souverix.formats import oci

OCI_TYPES = (oci.MANIFEST, oci.CONFIG_TYPES[0], "application/vnd.oci.image.layer.v1.tar+gzip")
DOCKER_TYPES = (oci.MANIFEST_TYPES[1], oci.CONFIG_TYPES[1], "application/vnd.docker.image.rootfs.diff.tar.gzip")

Descriptor = dict[str, Any]


class Blobs(dict[str, bytes]):
    """Blobs by digest."""

    def add(self, media_type: str, content: bytes | Mapping[str, Any]) -> Descriptor:
        """Adds a blob, or a JSON document."""
        data = content if isinstance(content, bytes) else json.dumps(content).encode()
        self[oci.compute_digest(data)] = data
        return {"mediaType": media_type, "digest": oci.compute_digest(data), "size": len(data)}

    def manifest(
        self, architecture: str, *layers: bytes, command: Sequence[str] = (), types: Sequence[str] = OCI_TYPES
    ) -> Descriptor:
        """Adds an image for one platform."""
        manifest_type, config_type, layer_type = types
        platform = {"os": "linux", "architecture": architecture}
        rootfs = {"type": "layers", "diff_ids": [oci.compute_digest(layer) for layer in layers]}
        config = {**platform, "rootfs": rootfs, "config": {"Cmd": list(command)}}
        manifest = {
            "schemaVersion": 2,
            "mediaType": manifest_type,
            "config": self.add(config_type, config),
            "layers": [self.add(layer_type, gzip.compress(layer, 1, mtime=0)) for layer in layers],
        }
        return {**self.add(manifest_type, manifest), "platform": platform}

    def index(self, *manifests: Descriptor) -> str:
        """Adds an image for several platforms, and returns its digest."""
        index = {"schemaVersion": 2, "mediaType": oci.INDEX, "manifests": manifests}
        return str(self.add(oci.INDEX, index)["digest"])

    def image(self, digest: str, architecture: str) -> oci.Image:
        """The image for one platform."""
        return oci.resolve_image(digest, architecture, self.__getitem__)
