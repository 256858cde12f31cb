"""The fleet's policies. A value limit and an enforced supply policy both add work for every node."""

import hashlib

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

from souverix.v1 import artifact_pb2, policy_pb2
from tools.benchmarks.deployment import Deployment
from tools.benchmarks.reports import ROOT

POLICY = "fleet"
COMPONENT = "gateway"

#: The versions that the generated nodes run.
VERSIONS = ("1.4.7", "1.4.8")


def create_policies(deployment: Deployment) -> None:
    """Creates a value limit, an enforced supply policy and a verified artifact for each of `VERSIONS` at the root."""
    key = Ed25519PrivateKey.generate()
    pem = key.public_key().public_bytes(Encoding.PEM, PublicFormat.SubjectPublicKeyInfo)
    signer = artifact_pb2.TrustedSigner(
        name="vendor", public_key_pem=pem.decode(), uses=[artifact_pb2.SIGNER_USE_PAYLOAD]
    )
    supply_policy = artifact_pb2.SupplyPolicy(
        name=f"domains/{ROOT}/supply-policy",
        spec={"enforcement": artifact_pb2.ENFORCEMENT_MODE_ENFORCE, "signers": [signer]},
    )
    with deployment.client(ROOT) as client:
        client.call(artifact_pb2.UpdateSupplyPolicyRequest(policy=supply_policy))
        for version in VERSIONS:
            verdict = client.call(_build_artifact(version, key)).artifact.verdict
            assert verdict.state == artifact_pb2.VERIFICATION_STATE_VERIFIED, verdict
        client.call(policy_pb2.CreatePolicyRequest(domain=ROOT, policy_id=POLICY, spec=_build_spec()))


def build_edit() -> policy_pb2.UpdatePolicyRequest:
    """Returns a request that adds a configuration key to the policy, which makes every node drift."""
    policy = policy_pb2.Policy(name=f"domains/{ROOT}/policies/{POLICY}", spec=_build_spec())
    policy.spec.components[COMPONENT].configuration.update({"log_level": "info"})
    return policy_pb2.UpdatePolicyRequest(policy=policy)


def _build_spec() -> policy_pb2.PolicySpec:
    limit = policy_pb2.ValueLimit(value=f"{COMPONENT}.temperature_c", max=80)
    return policy_pb2.PolicySpec(value_limits=[limit])


def _build_artifact(version: str, key: Ed25519PrivateKey) -> artifact_pb2.CreateArtifactRequest:
    digest = hashlib.sha256(version.encode()).digest()
    spec = artifact_pb2.ArtifactSpec(
        kind="ARTIFACT_KIND_PACKAGE",
        component=COMPONENT,
        version=version,
        digest=f"sha256:{digest.hex()}",
        payload_signature={"signature": key.sign(digest)},
    )
    artifact_id = f"{COMPONENT}-{version.replace('.', '-')}"
    return artifact_pb2.CreateArtifactRequest(domain=ROOT, artifact_id=artifact_id, spec=spec)
