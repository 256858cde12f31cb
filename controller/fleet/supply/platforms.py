"""Which content of a release is for which node."""

from __future__ import annotations

from collections.abc import Sequence

from controller.fleet.facts import Facts
from controller.fleet.supply.hardware import hardware_of
from federation.events.aspects import INVENTORY, NODE_SPEC
from souverix.payloads.platforms import oci_architecture, platform_list, platform_name
from souverix.v1 import artifact_pb2, observation_pb2, release_pb2


def platform_of(facts: Facts, domain: str, subject: str) -> release_pb2.Platform:
    """Returns the platform of a node. Its architecture is empty until the node has reported its inventory."""
    inventory = INVENTORY.read(facts, domain, subject) or INVENTORY.message()
    spec = NODE_SPEC.read(facts, domain, subject) or NODE_SPEC.message()
    return release_pb2.Platform(
        architecture=oci_architecture(inventory.architecture),
        hardware_model=hardware_of(spec, inventory).model,
    )


def name_of(platform: release_pb2.Platform) -> str:
    """Returns a platform as people write it."""
    return platform_name(platform.architecture, platform.hardware_model)


def contents_of(spec: artifact_pb2.ArtifactSpec) -> Sequence[release_pb2.PlatformContent]:
    """Returns the contents of a release. One file for all platforms is a content without a platform."""
    return spec.platforms or [release_pb2.PlatformContent(digest=spec.digest)]


def content_for(
    spec: artifact_pb2.ArtifactSpec, platform: release_pb2.Platform
) -> release_pb2.PlatformContent | None:
    """Returns the content for a platform: that of its hardware model, else that of its architecture, else None."""
    fitting = (
        content
        for content in contents_of(spec)
        if content.platform.architecture in ("", platform.architecture)
        and content.platform.hardware_model in ("", platform.hardware_model)
    )
    return max(fitting, key=lambda content: content.platform.hardware_model, default=None)


def sbom_for(
    spec: artifact_pb2.ArtifactSpec, content: release_pb2.PlatformContent
) -> observation_pb2.BlobRef:
    """Returns the SBOM of a content: its own, else that of its release. Its digest is empty if there is none."""
    return content.sbom if content.HasField("sbom") else spec.sbom


def payloads_of(content: release_pb2.PlatformContent) -> list[str]:
    """Returns the digests of all payloads that a node needs for a content."""
    return [payload.digest for payload in content.payloads] or [content.digest]


def installed_digest(content: release_pb2.PlatformContent) -> str:
    """Returns what a node measures once it has installed a content."""
    return content.image_id or content.digest


def platform_list_of(spec: artifact_pb2.ArtifactSpec) -> str:
    """Returns the list of a release that has a file for each platform. Empty: it is another kind of release."""
    files = (content for content in spec.platforms if not content.image_id)
    return platform_list((name_of(content.platform), content.digest) for content in files)
