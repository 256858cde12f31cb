"""The admission policy: a version may govern nodes only if a verified artifact covers it.

The check needs only facts: an artifact of the domain or of a domain above, its verdict, and the trust policy that the
verdict was made under. So every controller can check it within a decision, without any link.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterable
from typing import Final, NamedTuple

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PublicKey

from controller.fleet.facts import Facts, timestamp
from controller.fleet.supply.platforms import contents_of, installed_digest
from controller.fleet.supply.release_index import DeclaredArtifact, ReleaseIndex
from controller.fleet.supply.trust import effective_policy, trust_digest
from controller.fleet.supply.verification import SummaryKey, Verification
from federation.events.aspects import ARTIFACT_VERDICT
from federation.state.state import FederationState
from souverix.trust.documents import sha256_digest
from souverix.v1 import artifact_pb2, supply_chain_pb2

#: What verdicts and twins say of a verified release whose evidence names only its digest.
VERSION_NOT_PROVED: Final = (
    "only its content is signed, not its version; REQUIREMENT_VERSION in the policy demands both"
)


def policy_name(domain: str) -> str:
    """Returns the resource name of a domain's supply policy."""
    return f"domains/{domain}/supply-policy"


def spec_digest(spec: artifact_pb2.ArtifactSpec) -> str:
    """Returns the digest that identifies the spec a verdict is about."""
    return sha256_digest(spec.SerializeToString(deterministic=True))


def recorded_verdict(
    facts: Facts, domain: str, subject: str, spec: artifact_pb2.ArtifactSpec
) -> artifact_pb2.ArtifactVerdict | None:
    """Returns the verdict about this spec of an artifact, even an outdated one, or None if there is none."""
    verdict: artifact_pb2.ArtifactVerdict | None = ARTIFACT_VERDICT.read(facts, domain, subject)
    if verdict is None or verdict.spec_digest != spec_digest(spec):
        return None
    return verdict


def is_stale(
    facts: Facts, domain: str, verdict: artifact_pb2.ArtifactVerdict, now_ms: int, digest: str = ""
) -> bool:
    """Returns whether a verdict is outdated. `digest` is the domain's trust digest, if it is already known."""
    if verdict.HasField("expire_time") and now_ms >= verdict.expire_time.ToMilliseconds():
        return True
    return verdict.trust_digest != (digest or trust_digest(effective_policy(facts, domain)))


def verdict_of(
    verification: Verification,
    spec: artifact_pb2.ArtifactSpec,
    digest: str,
    verifier: str,
    now_ms: int,
) -> artifact_pb2.ArtifactVerdict:
    """Returns the unsigned verdict of a controller. `digest` is the trust digest that it rests on."""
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


def is_same_verdict(one: artifact_pb2.ArtifactVerdict, other: artifact_pb2.ArtifactVerdict) -> bool:
    """Returns whether two verdicts are equal, apart from the time, the verifier and the signature."""
    first, second = artifact_pb2.ArtifactVerdict(), artifact_pb2.ArtifactVerdict()
    for verdict, into in ((one, first), (other, second)):
        into.CopyFrom(verdict)
        for name in ("verify_time", "verifier", "summary"):
            into.ClearField(name)
    return first == second


def trust_above(state: FederationState, domain: str) -> tuple[list[SummaryKey], dict[str, str]]:
    """Returns the controllers' keys and the policies' trust digests of a domain and of all domains above it.

    Replaced keys are included, so that a rotation does not invalidate earlier summaries. Revoked keys are not.
    """
    path = state.authority.path_of(domain) or (domain,)
    policies = {
        f"souverix:{policy_name(ancestor)}": trust_digest(effective_policy(state, ancestor))
        for ancestor in path
    }
    keys = []
    for ancestor in path:
        for controller, public_key in state.keys.unrevoked_keys(ancestor, state.authority):
            with contextlib.suppress(ValueError):
                key = Ed25519PublicKey.from_public_bytes(public_key)
                keys.append(SummaryKey(controller, key))
    return keys, policies


class Coverage(NamedTuple):
    """The verification state of one version of a component in a domain."""

    #: Resource name of the artifact that covers the version. Empty: there is none.
    artifact: str
    #: A `VerificationState`. Unspecified if there is no artifact, or if its verdict is outdated.
    state: int
    #: A sentence for users.
    message: str

    @property
    def is_verified(self) -> bool:
        """Returns whether nodes may run the version where the policy is enforced."""
        return self.state == artifact_pb2.VERIFICATION_STATE_VERIFIED


#: An artifact that covers a version, with its state in a domain and its verdict.
CoveringArtifact = tuple[Coverage, artifact_pb2.ArtifactSpec, artifact_pb2.ArtifactVerdict]


class AdmissionPolicy:
    """The admission policy by the present facts. It caches them, so use one instance for one decision or pass."""

    def __init__(self, facts: Facts, now_ms: int) -> None:
        self.facts = facts
        self.index = ReleaseIndex(facts)
        self._now_ms = now_ms
        self._policies: dict[str, artifact_pb2.SupplyPolicySpec] = {}
        self._ranked: dict[tuple[str, str, str], list[tuple[Coverage, DeclaredArtifact]]] = {}

    def mode(self, domain: str) -> int:
        """Returns the enforcement mode of a domain, a `EnforcementMode`."""
        return self._policy(domain).enforcement

    def admits(self, domain: str, version: str, component: str) -> bool:
        """Returns whether a version of a component may govern nodes of a domain."""
        if not version or self.mode(domain) != artifact_pb2.ENFORCEMENT_MODE_ENFORCE:
            return True
        return self.coverage(domain, version, component).is_verified

    def coverage(self, domain: str, version: str, component: str) -> Coverage:
        """Returns the state of a version, whatever the enforcement mode. Of its release's artifacts the best counts."""
        ranked = self._best_first(domain, version, component)
        return (
            ranked[0][0] if ranked else Coverage("", 0, f"no artifact stands for version {version}")
        )

    def artifact(
        self, domain: str, version: str, component: str, measured: str = ""
    ) -> CoveringArtifact | None:
        """Returns the artifact that covers a version in a domain, with its verdict, or None if there is none.

        Products share version numbers. So if the component is not known, the version must name it. The artifacts of
        one image may have different platforms: one that has the digest `measured` comes first.
        """
        ranked = self._best_first(domain, version, component)
        if measured and len(ranked) > 1:
            ranked = [
                (coverage, each)
                for coverage, each in ranked
                if each.claim.digest == ranked[0][1].claim.digest
                and measured in map(installed_digest, contents_of(each.write.body()))
            ] or ranked
        for coverage, artifact in ranked[:1]:
            if component or version != artifact.claim.version:
                verdict = ARTIFACT_VERDICT.read(self.facts, artifact.claim.domain, artifact.subject)
                return coverage, artifact.write.body(), verdict or artifact_pb2.ArtifactVerdict()
        return None

    def release_artifacts(
        self, domain: str, version: str, component: str
    ) -> list[DeclaredArtifact]:
        """Returns the artifacts of the one release that a version names in a domain, the topmost first."""
        ranked = self._best_first(domain, version, component)
        artifacts = self.index.artifacts(domain, version, component)
        return [each for each in artifacts if each.claim.digest == ranked[0][1].claim.digest]

    def verified_digests(self, domain: str, version: str, component: str) -> set[str]:
        """Returns the digests of the releases that are verified as a version in a domain."""
        ranked = self._best_first(domain, version, component)
        return {artifact.claim.digest for coverage, artifact in ranked if coverage.is_verified}

    def digests(self, domain: str, version: str, component: str) -> set[str]:
        """Returns the digests of the releases that a version names in a domain, verified or not."""
        return {each.claim.digest for each in self.index.artifacts(domain, version, component)}

    def firmware(
        self, domain: str, version: str, model: str
    ) -> tuple[str, artifact_pb2.ArtifactSpec, artifact_pb2.ArtifactVerdict] | None:
        """Returns name, spec and verdict of the firmware for a version on a hardware model, or None. The verdict is
        empty if it does not count in this domain.
        """
        for coverage, artifact in self._best_first(domain, version, model):
            if artifact.kind == supply_chain_pb2.ARTIFACT_KIND_FIRMWARE:
                verdict = ARTIFACT_VERDICT.read(self.facts, artifact.claim.domain, artifact.subject)
                counted = verdict if verdict and coverage.is_verified else None
                return (
                    artifact.name,
                    artifact.write.body(),
                    counted or artifact_pb2.ArtifactVerdict(),
                )
        return None

    def _best_first(
        self, domain: str, version: str, component: str
    ) -> list[tuple[Coverage, DeclaredArtifact]]:
        key = (domain, version, component)
        if key not in self._ranked:
            firmware = supply_chain_pb2.ARTIFACT_KIND_FIRMWARE
            self._ranked[key] = sorted(
                ((self.evaluate(domain, each), each) for each in self.index.artifacts(*key)),
                # Software goes before firmware that has the same version.
                key=lambda each: (each[1].kind == firmware, not each[0].is_verified, each[1].name),
            )
        return self._ranked[key]

    def _policy(self, domain: str) -> artifact_pb2.SupplyPolicySpec:
        supply_policy_spec = self._policies.get(domain)
        if supply_policy_spec is None:
            supply_policy_spec = self._policies[domain] = effective_policy(self.facts, domain)
        return supply_policy_spec

    def evaluate(self, domain: str, artifact: DeclaredArtifact) -> Coverage:
        """Returns the state, in `domain`, of an artifact that belongs to this domain or to one above it."""
        name, owner, spec = artifact.name, artifact.claim.domain, artifact.write.body()
        verdict = recorded_verdict(self.facts, owner, artifact.subject, spec)
        if verdict is None:
            return Coverage(name, 0, f"{name} was not judged yet")
        if is_stale(self.facts, owner, verdict, self._now_ms, trust_digest(self._policy(owner))):
            return Coverage(name, 0, f"{name} is to be judged anew: its domain's trust has changed")
        state = artifact_pb2.VerificationState.Name(verdict.state)
        state_name = state.removeprefix("VERIFICATION_STATE_")
        if verdict.state != artifact_pb2.VERIFICATION_STATE_VERIFIED:
            return Coverage(name, verdict.state, f"{name} is {state_name}")
        policy = self._policy(domain)
        missing = set(policy.requirements) - set(verdict.fulfilled)
        if missing or verdict.slsa_build_level < policy.min_slsa_build_level:
            unverifiable = artifact_pb2.VERIFICATION_STATE_UNVERIFIABLE
            return Coverage(name, unverifiable, f"{name} is not VERIFIED by the policy of {domain}")
        if reason := why_version_is_unsigned(self.index, owner, spec, verdict.fulfilled):
            unverifiable = artifact_pb2.VERIFICATION_STATE_UNVERIFIABLE
            return Coverage(name, unverifiable, f"{name} is not VERIFIED: {reason}")
        return Coverage(name, verdict.state, f"{name} is {state_name}")


def why_version_is_unsigned(
    index: ReleaseIndex, domain: str, spec: artifact_pb2.ArtifactSpec, fulfilled: Iterable[int]
) -> str:
    """Returns why the evidence of an artifact does not count for its version, for people; empty if it does.

    A signature that names only the digest counts for the first version that had this digest.
    """
    if artifact_pb2.REQUIREMENT_VERSION in fulfilled:
        return ""
    earlier = index.earlier_version(domain, spec)
    return earlier and (
        f"content of it is version {earlier} already, and no signer says that it is version {spec.version} too"
    )
