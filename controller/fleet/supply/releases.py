"""A release as one node has it: what the node is sent of it, and which one has a measured digest."""

from __future__ import annotations

import base64
import json
from typing import Final, NamedTuple

from controller.fleet.supply.admission_policy import AdmissionPolicy
from controller.fleet.supply.platforms import (
    contents_of,
    installed_digest,
    platform_list_of,
)
from controller.fleet.supply.release_index import DeclaredArtifact
from federation.events.aspects import ARTIFACT_VERDICT
from souverix.v1 import artifact_pb2, observation_pb2, release_pb2

#: Most bytes of signatures that a node is sent for one component: a dozen of cosign's or of our own.
MAX_SIGNATURES_BYTES: Final = 16 * 1024


class NodeRelease(NamedTuple):
    """A release, as one node has it or is to have it."""

    #: Resource name of the artifact. Empty: none is left, and `refusal` says so.
    artifact: str
    spec: artifact_pb2.ArtifactSpec
    #: Empty if the artifact was not verified yet.
    verdict: artifact_pb2.ArtifactVerdict
    #: Whether the release is VERIFIED in the node's domain.
    is_verified: bool
    #: The content for the node's platform. None: `refusal` says why.
    content: release_pb2.PlatformContent | None
    #: Why the node cannot have the release, for people. Empty: it can.
    rejection: str = ""

    @property
    def installed_digest(self) -> str:
        """What the node measures once it has installed the content; empty if there is none."""
        return installed_digest(self.content) if self.content is not None else ""

    @property
    def sbom(self) -> observation_pb2.BlobRef | None:
        """The SBOM of the platform's content, else that of the artifact, else None."""
        holders = (self.content, self.spec)
        return next((e.sbom for e in holders if e is not None and e.HasField("sbom")), None)


def measured_release(
    supply_policy: AdmissionPolicy, domain: str, component: str, digest: str, version: str = ""
) -> NodeRelease | None:
    """Returns the release that a node of a domain has if it measures a digest, or None if no artifact has it.

    One content can be several versions. Then `version`, the reported one, comes first, and then a verified one.
    """
    index, needle = supply_policy.index, digest.encode()
    found = [
        release_of(supply_policy, domain, artifact, content)
        for owner in index.path(domain)
        for artifact in index.all_artifacts(owner)
        # The digest appears literally in the event, so only events that contain it need decoding.
        if artifact.exists
        and artifact.claim.component == component
        and needle in artifact.write.raw
        for content in contents_of(artifact.write.body())
        if installed_digest(content) == digest
    ]
    return min(found, key=lambda e: (e.spec.version != version, not e.is_verified), default=None)


def release_message(
    supply_policy: AdmissionPolicy, domain: str, release: NodeRelease
) -> release_pb2.Release:
    """Returns what a node of a domain is sent of a release."""
    spec = release.spec
    if release.content is None:
        return release_pb2.Release(digest=spec.digest, rejection=release.rejection)
    is_enforced = supply_policy.mode(domain) == artifact_pb2.ENFORCEMENT_MODE_ENFORCE
    message = release_pb2.Release(
        digest=spec.digest,
        content=release.content,
        platform_list=platform_list_of(spec),
        content_required=is_enforced or bool(spec.platforms),
    )
    message.content.ClearField("sbom")
    copies = supply_policy.release_artifacts(domain, spec.version, spec.component)
    specs = [each.write.body() for each in copies]
    message.irreversible_reason = next(
        filter(None, (each.irreversible_reason for each in specs)), ""
    )
    documents = {document for each in specs for document in _signatures_in(each)}
    room_bytes = MAX_SIGNATURES_BYTES
    for document in sorted(documents, key=lambda each: (len(each), each)):
        if (room_bytes := room_bytes - len(document)) >= 0:
            message.signatures.append(document)
    return message


def _signatures_in(spec: artifact_pb2.ArtifactSpec) -> list[bytes]:
    documents = [envelope.document for envelope in spec.envelopes if envelope.document]
    if spec.HasField("payload_signature"):
        signature = base64.b64encode(spec.payload_signature.signature).decode()
        documents.append(json.dumps({"messageSignature": {"signature": signature}}).encode())
    return documents


def release_of(
    supply_policy: AdmissionPolicy,
    domain: str,
    artifact: DeclaredArtifact,
    content: release_pb2.PlatformContent | None,
) -> NodeRelease:
    """Returns the release of an artifact for a node of a domain, with this content."""
    owner, component, version, digest = artifact.claim
    verdict = ARTIFACT_VERDICT.read(supply_policy.facts, owner, artifact.subject)
    return NodeRelease(
        artifact.name,
        artifact.write.body(),
        verdict or artifact_pb2.ArtifactVerdict(),
        digest in supply_policy.verified_digests(domain, version, component),
        content,
    )
