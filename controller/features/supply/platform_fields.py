"""Checks the platforms of an artifact. It looks at the request only, not at the state."""

from __future__ import annotations

import re
from typing import Final

from controller.fleet.supply.platforms import (
    build_platform_list,
    format_platform,
    required_payloads,
)
from controller.fleet.twin.fields import MAX_WORD_BYTES, check_text
from controller.rpc.blobs import check_digest
from federation.errors import InvalidField
from souverix.payloads.platforms import oci_architecture
from souverix.trust.documents import sha256_digest
from souverix.v1 import artifact_pb2, release_pb2

#: Most platforms of a release. Official images have about eight.
MAX_PLATFORMS: Final = 16

#: Most payloads of an image on one platform: index, manifest, configuration, and the 128 layers that overlayfs takes.
MAX_PAYLOADS: Final = 131

#: An architecture as OCI names it, perhaps with its variant.
_ARCHITECTURE: Final = re.compile(r"[a-z0-9]{1,16}(/v[0-9.]{1,4})?")


def check_platforms(spec: artifact_pb2.ArtifactSpec) -> None:
    """Raises `InvalidWrite`, which names the field."""
    if len(spec.platforms) > MAX_PLATFORMS:
        raise InvalidField("spec.platforms", f"holds more than {MAX_PLATFORMS} platforms")
    names = [format_platform(content.platform) for content in spec.platforms]
    for number, content in enumerate(spec.platforms):
        field = f"spec.platforms[{number}]"
        _check_content(content, field)
        if names.index(names[number]) != number:
            raise InvalidField(f"{field}.platform", f"is {names[number]} a second time")
        if bool(content.image_id) != bool(spec.platforms[0].image_id):
            raise InvalidField(f"{field}.image_id", "is set for all platforms, or for none")
        if content.image_id and spec.digest not in required_payloads(content):
            raise InvalidField(f"{field}.payloads", "lacks the artifact's digest")
    listed = build_platform_list(spec)
    if listed and spec.digest != (digest := sha256_digest(listed.encode())):
        raise InvalidField("spec.digest", f"is not that of the list of its platforms, {digest}")


def _check_content(content: release_pb2.PlatformContent, field: str) -> None:
    architecture, model = content.platform.architecture, content.platform.hardware_model
    if not _ARCHITECTURE.fullmatch(architecture) or oci_architecture(architecture) != architecture:
        raise InvalidField(
            f"{field}.platform.architecture", "is not OCI's name, such as amd64 or arm64"
        )
    check_text(model, f"{field}.platform.hardware_model", MAX_WORD_BYTES)
    if not model.isprintable():
        raise InvalidField(f"{field}.platform.hardware_model", "is not one printable line")
    check_digest(content.digest, f"{field}.digest")
    if len(content.payloads) > MAX_PAYLOADS:
        raise InvalidField(f"{field}.payloads", f"holds more than {MAX_PAYLOADS} payloads")
    for number, payload in enumerate(content.payloads):
        check_digest(payload.digest, f"{field}.payloads[{number}].digest")
    is_image = bool(content.image_id or content.payloads)
    if is_image and not {content.digest, content.image_id} <= {
        each.digest for each in content.payloads
    }:
        raise InvalidField(
            f"{field}.payloads", "must hold the image's manifest and its configuration"
        )
