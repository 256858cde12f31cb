"""Resolves releases for individual nodes: builds the message sent to a node, and finds a release by measured digest."""

import base64
import json
from typing import Final, NamedTuple

from controller.fleet.supply.platforms import build_platform_list, installed_digest, release_contents
from controller.fleet.supply.policy_evaluator import SupplyPolicyEvaluator
from controller.fleet.supply.release_index import DeclaredArtifact
from federation.events.aspects import ARTIFACT_VERDICT
from souverix.v1 import artifact_pb2, observation_pb2, release_pb2

#: Maximum total size of the signatures sent for one component. Fits about a dozen cosign or Souverix signatures.
MAX_SIGNATURES_BYTES: Final = 16 * 1024


class NodeRelease(NamedTuple):
    """A release resolved for one node's domain and platform."""

    #: The artifact's resource name. Empty if the artifact no longer exists, in which case `rejection` is set.
    artifact: str
    spec: artifact_pb2.ArtifactSpec
    #: Empty if the artifact has not been verified yet.
    verdict: artifact_pb2.ArtifactVerdict
    #: Whether the release is VERIFIED in the node's domain.
    is_verified: bool
    #: The content for the node's platform, or None if `rejection` is set.
    content: release_pb2.PlatformContent | None
    #: Why the node cannot receive the release, or empty if it can.
    rejection: str = ""

    @property
    def installed_digest(self) -> str:
        """The digest that the node measures after installation, or empty if there is no content."""
        return installed_digest(self.content) if self.content is not None else ""

    @property
    def sbom(self) -> observation_pb2.BlobRef | None:
        """The platform-specific SBOM, or else the artifact's SBOM, or None."""
        sources = (self.content, self.spec)
        return next((source.sbom for source in sources if source is not None and source.HasField("sbom")), None)


def find_release_by_digest(
    supply_policy: SupplyPolicyEvaluator, domain: str, component: str, digest: str, version: str = ""
) -> NodeRelease | None:
    """Returns the release whose content a node has measured, or None if no artifact matches.

    Args:
        supply_policy: Provides the artifacts and their verification status.
        domain: The node's domain.
        component: The component name.
        digest: The digest that the node measured.
        version: The version that the node reports. If several versions share the content, this version is preferred,
            followed by any verified version.
    """
    index, needle = supply_policy.index, digest.encode()
    matches = [
        build_node_release(supply_policy, domain, artifact, content)
        for owner in index.path(domain)
        for artifact in index.all_artifacts(owner)
        # The digest appears literally in the event, so only events that contain it need decoding.
        if artifact.exists and artifact.claim.component == component and needle in artifact.write.raw
        for content in release_contents(artifact.write.body())
        if installed_digest(content) == digest
    ]
    return min(matches, key=lambda release: (release.spec.version != version, not release.is_verified), default=None)


def release_message(supply_policy: SupplyPolicyEvaluator, domain: str, release: NodeRelease) -> release_pb2.Release:
    """Builds the `Release` message to send to a node in `domain`."""
    spec = release.spec
    if release.content is None:
        return release_pb2.Release(digest=spec.digest, rejection=release.rejection)
    is_enforced = supply_policy.mode(domain) == artifact_pb2.ENFORCEMENT_MODE_ENFORCE
    message = release_pb2.Release(
        digest=spec.digest,
        content=release.content,
        platform_list=build_platform_list(spec),
        content_required=is_enforced or bool(spec.platforms),
    )
    message.content.ClearField("sbom")
    copies = supply_policy.release_artifacts(domain, spec.version, spec.component)
    specs = [artifact.write.body() for artifact in copies]
    message.irreversible_reason = next(filter(None, (copy_spec.irreversible_reason for copy_spec in specs)), "")
    documents = {document for copy_spec in specs for document in _signature_documents(copy_spec)}
    remaining_bytes = MAX_SIGNATURES_BYTES
    for document in sorted(documents, key=lambda signature: (len(signature), signature)):
        if (remaining_bytes := remaining_bytes - len(document)) >= 0:
            message.signatures.append(document)
    return message


def _signature_documents(spec: artifact_pb2.ArtifactSpec) -> list[bytes]:
    documents = [envelope.document for envelope in spec.envelopes if envelope.document]
    if spec.HasField("payload_signature"):
        signature = base64.b64encode(spec.payload_signature.signature).decode()
        documents.append(json.dumps({"messageSignature": {"signature": signature}}).encode())
    return documents


def build_node_release(
    supply_policy: SupplyPolicyEvaluator,
    domain: str,
    artifact: DeclaredArtifact,
    content: release_pb2.PlatformContent | None,
) -> NodeRelease:
    """Builds the `NodeRelease` for `artifact` as seen from `domain`, with `content` as the node's platform content."""
    owner, component, version, digest = artifact.claim
    verdict = ARTIFACT_VERDICT.read(supply_policy.state_view, owner, artifact.subject)
    return NodeRelease(
        artifact.name,
        artifact.write.body(),
        verdict or artifact_pb2.ArtifactVerdict(),
        digest in supply_policy.verified_digests(domain, version, component),
        content,
    )
