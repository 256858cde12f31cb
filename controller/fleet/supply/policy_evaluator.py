"""The supply policy, which allows a version to be deployed only if it has a verified artifact.

The check reads only replicated state: an artifact in the domain or an ancestor, the artifact's verdict, and the trust
policy behind that verdict. Any controller can therefore evaluate it synchronously, even while disconnected.
"""

import contextlib
from collections.abc import Iterable
from typing import Final, NamedTuple

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PublicKey

from controller.fleet.state_view import StateView, timestamp
from controller.fleet.supply.platforms import installed_digest, release_contents
from controller.fleet.supply.release_index import DeclaredArtifact, ReleaseIndex
from controller.fleet.supply.trust import UNSUPPORTED_POLICY, effective_policy, is_enforceable, trust_digest
from controller.fleet.supply.verification import SummaryKey, Verification
from federation.events.aspects import ARTIFACT_VERDICT
from federation.events.chain import compute_key_id
from federation.state.state import FederationState
from souverix.formatting import enum_field_name
from souverix.trust.documents import sha256_digest
from souverix.unknown_fields import serialize_canonical
from souverix.v1 import artifact_pb2, supply_chain_pb2

#: The note shown in verdicts and twins for a verified release whose signatures cover only its digest.
VERSION_NOT_PROVED: Final = (
    "the signature covers the content but not the version; add REQUIREMENT_VERSION to the supply policy to require both"
)


def get_policy_name(domain: str) -> str:
    """Returns the resource name of a domain's supply policy."""
    return f"domains/{domain}/supply-policy"


def spec_digest(spec: artifact_pb2.ArtifactSpec) -> str:
    """Returns the digest that ties a verdict to the artifact spec that was verified."""
    return sha256_digest(serialize_canonical(spec))


def recorded_verdict(
    state_view: StateView, domain: str, subject: str, spec: artifact_pb2.ArtifactSpec
) -> artifact_pb2.ArtifactVerdict | None:
    """Returns an artifact's stored verdict, or None if there is no verdict for `spec`. The verdict may be stale."""
    verdict: artifact_pb2.ArtifactVerdict | None = ARTIFACT_VERDICT.read(state_view, domain, subject)
    if verdict is None or verdict.spec_digest != spec_digest(spec):
        return None
    return verdict


def is_stale(
    state_view: StateView, domain: str, verdict: artifact_pb2.ArtifactVerdict, now_ms: int, digest: str = ""
) -> bool:
    """Returns whether a verdict has expired or the trust policy has changed since it was issued.

    `digest` is the domain's current trust digest, and is computed if omitted.
    """
    if verdict.HasField("expire_time") and now_ms >= verdict.expire_time.ToMilliseconds():
        return True
    return verdict.trust_digest != (digest or trust_digest(effective_policy(state_view, domain)))


def build_verdict(
    verification: Verification, spec: artifact_pb2.ArtifactSpec, digest: str, verifier: str, now_ms: int
) -> artifact_pb2.ArtifactVerdict:
    """Builds an unsigned verdict from a verification result.

    Args:
        verification: The result of verifying the artifact.
        spec: The artifact spec that was verified.
        digest: The digest of the trust policy that was applied.
        verifier: The controller that verified the artifact.
        now_ms: The verification time, in milliseconds since the epoch.
    """
    verdict = artifact_pb2.ArtifactVerdict(
        state=verification.state,  # type: ignore[arg-type]
        findings=verification.findings,
        fulfilled=sorted(verification.fulfilled),  # type: ignore[arg-type]
        slsa_build_level=verification.slsa_build_level,
        spec_digest=spec_digest(spec),
        trust_digest=digest,
        verifier=verifier,
        verify_time=timestamp(now_ms),
    )
    if verification.expire_ms is not None:
        verdict.expire_time.CopyFrom(timestamp(verification.expire_ms))
    return verdict


def is_same_verdict(left: artifact_pb2.ArtifactVerdict, right: artifact_pb2.ArtifactVerdict) -> bool:
    """Returns whether two verdicts are equal, ignoring their time, verifier and signature."""
    left_copy, right_copy = artifact_pb2.ArtifactVerdict(), artifact_pb2.ArtifactVerdict()
    for verdict, verdict_copy in ((left, left_copy), (right, right_copy)):
        verdict_copy.CopyFrom(verdict)
        for name in ("verify_time", "verifier", "summary"):
            verdict_copy.ClearField(name)
    return left_copy == right_copy


def collect_summary_trust(
    state: FederationState, domain: str, written_ms: int | None = None
) -> tuple[list[SummaryKey], dict[str, str]]:
    """Returns the controller keys and supply policy trust digests of a domain and its ancestors.

    Revoked keys are excluded. A retired key counts only for an artifact that was stored before the retirement, because
    a summary can be backdated. `written_ms` is the time of that write, or None if the artifact is not stored.
    """
    path = state.authority.get_path(domain) or (domain,)
    policies = {
        f"souverix:{get_policy_name(ancestor)}": trust_digest(effective_policy(state, ancestor)) for ancestor in path
    }
    keys = []
    for ancestor in path:
        for controller, public_key in state.keys.unrevoked_keys(ancestor, state.authority):
            retired_ms = state.keys.get_retire_time_ms(controller, ancestor, compute_key_id(public_key))
            if retired_ms is not None and (written_ms is None or written_ms >= retired_ms):
                continue
            with contextlib.suppress(ValueError):
                key = Ed25519PublicKey.from_public_bytes(public_key)
                keys.append(SummaryKey(controller, key))
    return keys, policies


class Coverage(NamedTuple):
    """The verification status of a component version in a domain."""

    #: The resource name of the version's artifact, or empty if there is no artifact.
    artifact: str
    #: A `VerificationState`. Unspecified if there is no artifact or no current verdict.
    state: int
    #: A human-readable explanation.
    message: str

    @property
    def is_verified(self) -> bool:
        """Whether the version is verified, which allows it to run where the supply policy is enforced."""
        return self.state == artifact_pb2.VERIFICATION_STATE_VERIFIED


#: A version's verification status in a domain, with the artifact's spec and verdict.
CoveringArtifact = tuple[Coverage, artifact_pb2.ArtifactSpec, artifact_pb2.ArtifactVerdict]


class SupplyPolicyEvaluator:
    """Evaluates the supply policy. Results are cached, so create a new instance for each decision or pass."""

    def __init__(self, state_view: StateView, now_ms: int) -> None:
        self.state_view = state_view
        self.index = ReleaseIndex(state_view)
        self._now_ms = now_ms
        self._policies: dict[str, artifact_pb2.SupplyPolicySpec] = {}
        self._ranked_artifacts: dict[tuple[str, str, str], list[tuple[Coverage, DeclaredArtifact]]] = {}

    def mode(self, domain: str) -> int:
        """Returns a domain's effective `EnforcementMode`."""
        return self._policy(domain).enforcement

    def find_enforcing_domain(self, domain: str) -> str:
        """Returns the first domain from the root down to `domain` that enforces its policy, or "" if none does."""
        enforce = artifact_pb2.ENFORCEMENT_MODE_ENFORCE
        return next((owner for owner in self.index.path(domain) if self.mode(owner) == enforce), "")

    def admits(self, domain: str, version: str, component: str) -> bool:
        """Returns whether a component version may be deployed in a domain."""
        if not version or self.mode(domain) != artifact_pb2.ENFORCEMENT_MODE_ENFORCE:
            return True
        return self.coverage(domain, version, component).is_verified

    def coverage(self, domain: str, version: str, component: str) -> Coverage:
        """Returns the verification status of a version's best artifact, regardless of the enforcement mode."""
        ranked_artifacts = self._rank_artifacts(domain, version, component)
        return (
            ranked_artifacts[0][0]
            if ranked_artifacts
            else Coverage("", 0, f"no artifact is registered for version {version}")
        )

    def artifact(self, domain: str, version: str, component: str, measured: str = "") -> CoveringArtifact | None:
        """Returns the artifact for a version, with its status and verdict, or None if there is no artifact.

        Args:
            domain: The domain in which to resolve the version.
            version: The version, either as "1.4.7" or as "COMPONENT-1.4.7".
            component: The component name. If empty, `version` must include the name, because components share version
                numbers.
            measured: The digest that a node measured. Artifacts for the same image can list different platforms, and an
                artifact that contains this digest is preferred.
        """
        ranked_artifacts = self._rank_artifacts(domain, version, component)
        if measured and len(ranked_artifacts) > 1:
            ranked_artifacts = [
                (coverage, candidate)
                for coverage, candidate in ranked_artifacts
                if candidate.claim.digest == ranked_artifacts[0][1].claim.digest
                and measured in map(installed_digest, release_contents(candidate.write.body()))
            ] or ranked_artifacts
        for coverage, artifact in ranked_artifacts[:1]:
            if component or version != artifact.claim.version:
                verdict = ARTIFACT_VERDICT.read(self.state_view, artifact.claim.domain, artifact.subject)
                return coverage, artifact.write.body(), verdict or artifact_pb2.ArtifactVerdict()
        return None

    def release_artifacts(self, domain: str, version: str, component: str) -> list[DeclaredArtifact]:
        """Returns all artifacts of the release that a version resolves to in a domain, from the root down."""
        ranked_artifacts = self._rank_artifacts(domain, version, component)
        artifacts = self.index.artifacts(domain, version, component)
        return [artifact for artifact in artifacts if artifact.claim.digest == ranked_artifacts[0][1].claim.digest]

    def verified_digests(self, domain: str, version: str, component: str) -> set[str]:
        """Returns the digests of a version's verified releases in a domain."""
        ranked_artifacts = self._rank_artifacts(domain, version, component)
        return {artifact.claim.digest for coverage, artifact in ranked_artifacts if coverage.is_verified}

    def digests(self, domain: str, version: str, component: str) -> set[str]:
        """Returns the digests of all of a version's releases in a domain, verified or not."""
        return {artifact.claim.digest for artifact in self.index.artifacts(domain, version, component)}

    def firmware(
        self, domain: str, version: str, model: str
    ) -> tuple[str, artifact_pb2.ArtifactSpec, artifact_pb2.ArtifactVerdict] | None:
        """Returns the name, spec and verdict of the firmware artifact for a version and hardware model, or None.

        The verdict is empty unless the artifact is verified in `domain`.
        """
        for coverage, artifact in self._rank_artifacts(domain, version, model):
            if artifact.kind == supply_chain_pb2.ARTIFACT_KIND_FIRMWARE:
                verdict = ARTIFACT_VERDICT.read(self.state_view, artifact.claim.domain, artifact.subject)
                valid_verdict = verdict if verdict and coverage.is_verified else None
                return artifact.name, artifact.write.body(), valid_verdict or artifact_pb2.ArtifactVerdict()
        return None

    def _rank_artifacts(self, domain: str, version: str, component: str) -> list[tuple[Coverage, DeclaredArtifact]]:
        """Returns a version's artifacts with their verification status, preferred artifact first."""
        key = (domain, version, component)
        if key not in self._ranked_artifacts:
            firmware = supply_chain_pb2.ARTIFACT_KIND_FIRMWARE
            self._ranked_artifacts[key] = sorted(
                ((self.evaluate(domain, artifact), artifact) for artifact in self.index.artifacts(*key)),
                # Prefer software over firmware with the same version.
                key=lambda pair: (pair[1].kind == firmware, not pair[0].is_verified, pair[1].name),
            )
        return self._ranked_artifacts[key]

    def _policy(self, domain: str) -> artifact_pb2.SupplyPolicySpec:
        supply_policy_spec = self._policies.get(domain)
        if supply_policy_spec is None:
            supply_policy_spec = self._policies[domain] = effective_policy(self.state_view, domain)
        return supply_policy_spec

    def evaluate(self, domain: str, artifact: DeclaredArtifact) -> Coverage:
        """Returns an artifact's verification status in `domain`. The artifact must belong to `domain` or an
        ancestor.
        """
        name, owner, spec = artifact.name, artifact.claim.domain, artifact.write.body()
        if not is_enforceable(self._policy(domain).requirements):
            unverifiable = artifact_pb2.VERIFICATION_STATE_UNVERIFIABLE
            return Coverage(name, unverifiable, f"{name} is not VERIFIED: {UNSUPPORTED_POLICY}")
        verdict = recorded_verdict(self.state_view, owner, artifact.subject, spec)
        if verdict is None:
            return Coverage(name, 0, f"{name} has not been verified yet")
        if is_stale(self.state_view, owner, verdict, self._now_ms, trust_digest(self._policy(owner))):
            return Coverage(
                name,
                0,
                f"{name} must be verified again because its verdict expired or its domain's trust policy changed",
            )
        state_name = enum_field_name(verdict, "state") or "UNSPECIFIED"
        if verdict.state != artifact_pb2.VERIFICATION_STATE_VERIFIED:
            return Coverage(name, verdict.state, f"{name} is {state_name}")
        policy = self._policy(domain)
        unmet_requirements = set(policy.requirements) - set(verdict.fulfilled)
        if unmet_requirements or verdict.slsa_build_level < policy.min_slsa_build_level:
            unverifiable = artifact_pb2.VERIFICATION_STATE_UNVERIFIABLE
            return Coverage(name, unverifiable, f"{name} is not VERIFIED under the supply policy of {domain}")
        if reason := unsigned_version_reason(self.index, owner, spec, verdict.fulfilled):
            unverifiable = artifact_pb2.VERIFICATION_STATE_UNVERIFIABLE
            return Coverage(name, unverifiable, f"{name} is not VERIFIED: {reason}")
        return Coverage(name, verdict.state, f"{name} is {state_name}")


def unsigned_version_reason(
    index: ReleaseIndex, domain: str, spec: artifact_pb2.ArtifactSpec, fulfilled: Iterable[int]
) -> str:
    """Explains why an artifact's signatures are not valid for its version, or returns an empty string if they are.

    A signature that covers only a digest is valid only for the first version registered with that digest.

    Args:
        index: The release index in which to look for earlier versions.
        domain: The artifact's domain.
        spec: The artifact's spec.
        fulfilled: The `Requirement` values that the artifact's evidence satisfies.
    """
    if artifact_pb2.REQUIREMENT_VERSION in fulfilled:
        return ""
    earlier_version = index.earlier_version(domain, spec)
    return earlier_version and (
        f"its content is already registered as version {earlier_version}, and no signature certifies it as "
        f"version {spec.version}"
    )
