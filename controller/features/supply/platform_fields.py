"""Stateless validation of an artifact's platform entries."""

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

#: Maximum number of platforms per release. Docker official images have about eight.
MAX_PLATFORMS: Final = 16

#: Maximum number of payloads per image platform: index, manifest, configuration, and the 128 layers that overlayfs
#: allows.
MAX_PAYLOADS: Final = 131

#: An OCI architecture name with an optional variant.
_ARCHITECTURE: Final = re.compile(r"[a-z0-9]{1,16}(/v[0-9.]{1,4})?")


def check_platforms(spec: artifact_pb2.ArtifactSpec) -> None:
    """Validates an artifact's platforms. Raises `InvalidWrite` with the name of the invalid field."""
    if len(spec.platforms) > MAX_PLATFORMS:
        raise InvalidField("spec.platforms", f"must have at most {MAX_PLATFORMS} platforms")
    names = [format_platform(content.platform) for content in spec.platforms]
    for index, content in enumerate(spec.platforms):
        field = f"spec.platforms[{index}]"
        _check_content(content, field)
        if names.index(names[index]) != index:
            raise InvalidField(f"{field}.platform", f"duplicates platform {names[index]}")
        if bool(content.image_id) != bool(spec.platforms[0].image_id):
            raise InvalidField(f"{field}.image_id", "must be set for all platforms or for none")
        if content.image_id and spec.digest not in required_payloads(content):
            raise InvalidField(f"{field}.payloads", "must include the artifact's digest")
    platform_list = build_platform_list(spec)
    if platform_list and spec.digest != (digest := sha256_digest(platform_list.encode())):
        raise InvalidField("spec.digest", f"must be the digest of the platform list, {digest}")


def _check_content(content: release_pb2.PlatformContent, field: str) -> None:
    architecture, model = content.platform.architecture, content.platform.hardware_model
    if not _ARCHITECTURE.fullmatch(architecture) or oci_architecture(architecture) != architecture:
        raise InvalidField(
            f"{field}.platform.architecture",
            "must be an OCI architecture name, such as amd64 or arm64",
        )
    check_text(model, f"{field}.platform.hardware_model", MAX_WORD_BYTES)
    if not model.isprintable():
        raise InvalidField(
            f"{field}.platform.hardware_model", "must be a single line of printable characters"
        )
    check_digest(content.digest, f"{field}.digest")
    if len(content.payloads) > MAX_PAYLOADS:
        raise InvalidField(f"{field}.payloads", f"must have at most {MAX_PAYLOADS} payloads")
    for number, payload in enumerate(content.payloads):
        check_digest(payload.digest, f"{field}.payloads[{number}].digest")
    is_image = bool(content.image_id or content.payloads)
    if is_image and not {content.digest, content.image_id} <= {
        payload.digest for payload in content.payloads
    }:
        raise InvalidField(f"{field}.payloads", "must include the image manifest and configuration")
