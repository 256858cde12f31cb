"""Selects the release content that matches a node's platform."""

from collections.abc import Sequence

from controller.fleet.state_view import StateView
from controller.fleet.supply.hardware import get_effective_hardware
from federation.events.aspects import INVENTORY, NODE_SPEC
from souverix.payloads.platforms import oci_architecture, platform_list, platform_name
from souverix.v1 import artifact_pb2, observation_pb2, release_pb2


def read_node_platform(state_view: StateView, domain: str, subject: str) -> release_pb2.Platform:
    """Returns a node's platform. The architecture is empty until the node has reported its inventory."""
    inventory = INVENTORY.read(state_view, domain, subject) or INVENTORY.message()
    spec = NODE_SPEC.read(state_view, domain, subject) or NODE_SPEC.message()
    return release_pb2.Platform(
        architecture=oci_architecture(inventory.architecture),
        hardware_model=get_effective_hardware(spec, inventory).model,
    )


def format_platform(platform: release_pb2.Platform) -> str:
    """Returns a platform's display name."""
    return platform_name(platform.architecture, platform.hardware_model)


def release_contents(spec: artifact_pb2.ArtifactSpec) -> Sequence[release_pb2.PlatformContent]:
    """Returns a release's per-platform content. A platform-independent release has one entry, with no platform."""
    return spec.platforms or [release_pb2.PlatformContent(digest=spec.digest)]


def select_content(
    spec: artifact_pb2.ArtifactSpec, platform: release_pb2.Platform
) -> release_pb2.PlatformContent | None:
    """Returns the content for a platform, preferring a hardware model match over an architecture match, or None."""
    candidates = (
        content
        for content in release_contents(spec)
        if content.platform.architecture in ("", platform.architecture)
        and content.platform.hardware_model in ("", platform.hardware_model)
    )
    return max(candidates, key=lambda content: content.platform.hardware_model, default=None)


def select_sbom(spec: artifact_pb2.ArtifactSpec, content: release_pb2.PlatformContent) -> observation_pb2.BlobRef:
    """Returns the platform-specific SBOM, or else the release's SBOM. The digest is empty if there is neither."""
    return content.sbom if content.HasField("sbom") else spec.sbom


def get_required_payloads(content: release_pb2.PlatformContent) -> list[str]:
    """Returns the digests of all payloads that a node needs to install `content`."""
    return [payload.digest for payload in content.payloads] or [content.digest]


def installed_digest(content: release_pb2.PlatformContent) -> str:
    """Returns the digest that a node measures after installing `content`."""
    return content.image_id or content.digest


def build_platform_list(spec: artifact_pb2.ArtifactSpec) -> str:
    """Returns the platform list of a release with one file per platform, or an empty string for other releases."""
    files = (content for content in spec.platforms if not content.image_id)
    return platform_list((format_platform(content.platform), content.digest) for content in files)
