"""The registry of resource kinds."""

from importlib import import_module
from typing import Any

#: Maps each kind, as SINGULAR/PLURAL, to its modules in `commands`. The most frequently used module is listed first.
MODULES = {
    "advice": "fleet.policies",
    "advisory/advisories": "supply.feeds",
    "affected-node/affected-nodes": "supply.packages",
    "agent-key/agent-keys": "fleet.node_writes",
    "artifact/artifacts": "supply.artifacts",
    "attention": "fleet.attention",
    "attestation/attestations": "trust.attestation",
    "attestation-policy/attestation-policies": "trust.attestation",
    "audit": "federation.audit",
    "authority": "federation.authority",
    "baseline/baselines": "trust.attestation",
    "blob/blobs": "fleet.blobs",
    "command/commands": "fleet.commands",
    "compliance": "compliance",
    "conflict/conflicts": "federation.conflicts",
    "content": "supply.artifacts",
    "controller/controllers": "federation.controllers",
    "desired-state": "fleet.node_writes",
    "domain/domains": "federation.domains",
    "drift": "fleet.drift",
    "endorsement-key/endorsement-keys": "trust.endorsement",
    "enrollment/enrollments": "trust.enrollment",
    "envelope/envelopes": "supply.artifacts",
    "event/events": "fleet.history",
    "event-log": "federation.event_log",
    "exemption/exemptions": "supply.vex",
    "feed/feeds": "supply.feeds",
    "file/files": "config_files",
    "graph": "fleet.graph",
    "image/images": "supply.images",
    "impact": "fleet.graph",
    "job/jobs": "fleet.jobs",
    "join-command": "trust.endorsement",
    "lifecycle": "fleet.lifecycle",
    "move/moves": "federation.moves",
    "node/nodes": "fleet.nodes fleet.node_writes fleet.node",
    "observation/observations": "fleet.history",
    "outage/outages": "federation.outages",
    "overview": "fleet.overview",
    "payload/payloads": "supply.payloads",
    "peer/peers": "federation.peers",
    "placement": "fleet.node_writes",
    "policy/policies": "fleet.policies",
    "reconnect/reconnects": "fleet.reconnects",
    "relationship/relationships": "fleet.relationships",
    "replica/replicas": "federation.replicas",
    "revocation/revocations": "trust.certificates",
    "role-binding/role-bindings": "trust.access",
    "rollout/rollouts": "fleet.rollouts",
    "rotation": "trust.rotation",
    "sbom/sboms": "supply.packages",
    "secret/secrets": "federation.secrets secret_files",
    "statement/statements": "trust.signing",
    "stream/streams": "federation.peers",
    "supply-policy/supply-policies": "supply.artifacts",
    "token/tokens": "trust.enrollment",
    "tpm-manufacturer/tpm-manufacturers": "trust.endorsement",
    "unapplied-batch/unapplied-batches": "federation.signing_keys",
    "unverified-node/unverified-nodes": "supply.packages",
    "verdict/verdicts": "supply.artifacts",
    "verification-summary/verification-summaries": "supply.artifacts",
    "vex-document/vex-documents": "supply.vex",
    "vulnerability/vulnerabilities": "supply.vulnerabilities",
    "waiver/waivers": "fleet.drift",
}
#: The sections of a verb's help, with each kind's singular name. Every kind is in exactly one section.
SECTIONS = {
    "Common kinds": "overview attention node event drift policy rollout command domain conflict",
    "Nodes": "desired-state lifecycle placement observation reconnect graph impact relationship blob",
    "Policies and releases": "job file secret compliance waiver advice artifact image payload content",
    "Federation": "controller replica peer authority outage move event-log stream unapplied-batch",
    "Access and certificates": "role-binding token enrollment agent-key revocation rotation audit",
    "Signatures": "supply-policy verdict statement envelope verification-summary unverified-node",
    "Vulnerabilities": "vulnerability affected-node sbom advisory feed exemption vex-document",
    "Attestation": "attestation attestation-policy baseline endorsement-key tpm-manufacturer join-command",
}
#: Maps a kind's singular or plural name to both forms.
KINDS = {word: kind.split("/") for kind in MODULES for word in kind.split("/")}
#: The `Resource` definitions by singular name. Each registers itself when its module is imported.
RESOURCES: dict[str, Any] = {}


def all_resources() -> dict[str, Any]:
    """Imports the modules of all kinds and returns `RESOURCES`."""
    for module in dict.fromkeys(" ".join(MODULES.values()).split()):
        import_module(f"souverix.cli.commands.{module}")
    return RESOURCES
