"""Resolves a version to a release within a domain.

The first artifact registered for a version claims that version for its digest. Claims are never replaced or deleted, so
a version cannot silently change its content. The claim closest to the root wins, and within a domain the earliest claim
wins.

For example, during a partition the root registers app 2.0 with digest A, and a zone registers app 2.0 with digest B.
After they sync, 2.0 resolves to A everywhere. The zone's declarations of 2.0 are blocked until its artifact is deleted,
because their author may have meant B.
"""

import hashlib
from collections.abc import Iterable, Iterator, Mapping
from functools import lru_cache
from typing import Final, NamedTuple

from controller.fleet.assumed_state import list_subjects
from controller.fleet.state_view import StateView, committed_state, exists, get_resource_name
from federation.events.aspects import ARTIFACT, RELEASE_CLAIM
from federation.events.codec import Write
from federation.events.identifiers import Key
from souverix.internal.v1 import event_pb2
from souverix.v1 import artifact_pb2, supply_chain_pb2

#: Size of the caches of decoded artifacts and claims, which are keyed by event bytes. An entry takes about 300 bytes.
CACHE_SIZE: Final = 65_536


class VersionClaim(NamedTuple):
    """A domain's binding of a component version to a digest."""

    domain: str
    component: str
    version: str
    digest: str

    def __str__(self) -> str:
        """Returns a human-readable description."""
        return f"version {self.version} of {self.component} is {self.digest} in domain {self.domain}"


class DeclaredArtifact(NamedTuple):
    """An artifact, which may have been deleted."""

    #: The version and digest that the artifact declares. This claim is not necessarily recorded.
    claim: VersionClaim
    subject: str
    write: Write[artifact_pb2.ArtifactSpec]
    kind: int
    exists: bool

    @property
    def name(self) -> str:
        """The resource name."""
        return get_resource_name(self.claim.domain, self.subject)


def claim_subject(component: str, version: str) -> str:
    """Returns the subject under which a domain records its claim on a version."""
    digest = hashlib.sha256(f"{component}\0{version}".encode()).hexdigest()
    return f"releases/{digest[:40]}"


def matches_version(release: artifact_pb2.ArtifactSpec | VersionClaim, version: str, component: str) -> bool:
    """Returns whether a release matches a version written as "1.4.7" or "souverix-rempart-1.4.7".

    An empty `component` matches any component.
    """
    if version == f"{release.component}-{release.version}":
        return True
    return version == release.version and component in ("", release.component)


class ReleaseIndex:
    """An index of version claims and artifacts. Results are cached, so create a new instance for each decision
    or pass.
    """

    def __init__(self, state_view: StateView) -> None:
        self._state_view = state_view
        self._claims: dict[str, dict[str, list[VersionClaim]]] = {}
        self._content_digests: dict[VersionClaim, tuple[str, ...]] = {}
        self._claim_hlcs: dict[VersionClaim, int] = {}
        self._irreversible_cache: dict[tuple[str, str], dict[str, str]] = {}
        self._artifacts: dict[str, dict[str, list[DeclaredArtifact]]] = {}

    def path(self, domain: str) -> tuple[str, ...]:
        """Returns the domains from the root down to `domain`."""
        return tuple(committed_state(self._state_view).authority.get_path(domain) or (domain,))

    def claim(self, domain: str, version: str, component: str) -> VersionClaim | None:
        """Returns the claim that binds a version to a digest in `domain`.

        Returns None if there is no claim, or if a domain closer to the root has an artifact for the version but no
        claim.
        """
        for owner in self.path(domain):
            for claim in self._load_claims(owner).get(version, ()):
                if matches_version(claim, version, component):
                    return claim
            if any(artifact.exists for artifact in self._iter_matching_artifacts(owner, version, component)):
                return None
        return None

    def is_claimed(self, claim: VersionClaim) -> bool:
        """Returns whether a claim is recorded, even if another claim takes precedence."""
        return claim in self._load_claims(claim.domain).get(claim.version, ())

    def declared_artifacts(self, domain: str, version: str, component: str) -> Iterator[DeclaredArtifact]:
        """Yields a version's artifacts from the root down to `domain`, including deleted artifacts."""
        for owner in self.path(domain):
            yield from self._iter_matching_artifacts(owner, version, component)

    def artifacts(self, domain: str, version: str, component: str) -> Iterator[DeclaredArtifact]:
        """Yields a version's existing artifacts that agree with the winning claim, from the root down."""
        for artifact in self.declared_artifacts(domain, version, component):
            if artifact.exists:
                claim = self.claim(domain, version, component or artifact.claim.component)
                if claim is None or claim.digest == artifact.claim.digest:
                    yield artifact

    def all_artifacts(self, domain: str) -> Iterator[DeclaredArtifact]:
        """Yields the artifacts declared directly in a domain, including deleted artifacts."""
        for version, artifacts in self._load_artifacts(domain).items():
            yield from (artifact for artifact in artifacts if artifact.claim.version == version)

    def irreversible_versions(self, domain: str, component: str) -> Mapping[str, str]:
        """Maps a component's irreversible versions, in both short and qualified form, to their
        `irreversible_reason`.
        """
        if (domain, component) not in self._irreversible_cache:
            self._irreversible_cache[domain, component] = {
                alias: reason
                for owner in self.path(domain)
                for artifact in self.all_artifacts(owner)
                if artifact.exists and artifact.claim.component == component
                if (reason := artifact.write.body().irreversible_reason)
                and not self.claim_conflict_reason(artifact.claim)
                for alias in _get_version_aliases(artifact.claim)
            }
        return self._irreversible_cache[domain, component]

    def list_successions(self, domain: str, component: str, versions: Iterable[str]) -> list[tuple[str, str]]:
        """Returns each pair of a component's `versions` in which the first was claimed before the second."""
        claims = ((version, self.claim(domain, version, component)) for version in versions)
        hlcs = {version: self._claim_hlcs[claim] for version, claim in claims if claim}
        return [(earlier, later) for earlier in hlcs for later in hlcs if hlcs[earlier] < hlcs[later]]

    def claim_conflict_reason(self, artifact: VersionClaim) -> str:
        """Describes how an artifact conflicts with the winning claim on its version, or returns an empty string."""
        claim = self.claim(artifact.domain, artifact.version, artifact.component)
        if claim is None or claim.digest == artifact.digest:
            return ""
        return f"{claim}, not {artifact.digest}"

    def dispute_reason(self, domain: str, version: str, component: str) -> str:
        """Returns why a version is blocked in a domain by conflicting digests, or an empty string if it is not blocked.

        A policy's author may have intended the artifact that lost the conflict, and nodes must not silently receive
        different content.
        """
        claim = self.claim(domain, version, component)
        if claim is None:
            return ""
        for artifact in self.declared_artifacts(domain, version, component):
            values = self._state_view.siblings(Key(artifact.claim.domain, artifact.subject, ARTIFACT))
            for value in values if artifact.exists else ():
                other_claim = VersionClaim(artifact.claim.domain, *_decode_artifact_identity(value.raw)[1:])
                if other_claim.digest != claim.digest and matches_version(other_claim, version, component):
                    return (
                        f"{claim}, but {artifact.name} declares {other_claim.digest}; delete that artifact or "
                        "resolve its conflict"
                    )
        return ""

    def earlier_version(self, domain: str, spec: artifact_pb2.ArtifactSpec) -> str:
        """Returns another version of the same component that was registered earlier with the same content.

        Both the artifact's digest and its file digests are compared. Returns an empty string if there is no such
        version.
        """
        signable_digests = {spec.digest, *(content.digest for content in spec.platforms if not content.image_id)}
        for owner in self.path(domain):
            candidate_claims = [
                artifact.claim for artifact in self.all_artifacts(owner) if not self.is_claimed(artifact.claim)
            ]
            for claim in (*candidate_claims, *self._load_claims(owner)[""]):
                digests = (claim.digest, *self._content_digests.get(claim, ()))
                if claim.component == spec.component and not signable_digests.isdisjoint(digests):
                    return "" if claim.version == spec.version else claim.version
        return ""

    def _iter_matching_artifacts(self, domain: str, version: str, component: str) -> Iterator[DeclaredArtifact]:
        for artifact in self._load_artifacts(domain).get(version, ()):
            # Firmware only matches if the component is specified.
            is_eligible = component or artifact.kind != supply_chain_pb2.ARTIFACT_KIND_FIRMWARE
            if is_eligible and matches_version(artifact.claim, version, component):
                yield artifact

    def _load_artifacts(self, domain: str) -> dict[str, list[DeclaredArtifact]]:
        """Returns a domain's artifacts, indexed by both the short and the qualified version."""
        if domain not in self._artifacts:
            by_version = self._artifacts[domain] = {}
            for subject in list_subjects(self._state_view, domain, "artifacts"):
                if (write := self._state_view.winner(Key(domain, subject, ARTIFACT))) is not None:
                    kind, *identity = _decode_artifact_identity(write.raw)
                    claim, is_present = VersionClaim(domain, *identity), exists(self._state_view, domain, subject)
                    artifact = DeclaredArtifact(claim, subject, write, kind, is_present)
                    for alias in _get_version_aliases(claim):
                        by_version.setdefault(alias, []).append(artifact)
        return self._artifacts[domain]

    def _load_claims(self, domain: str) -> dict[str, list[VersionClaim]]:
        """Returns a domain's version claims in precedence order, indexed by short and qualified version.

        The empty string maps to all claims.
        """
        if domain not in self._claims:
            state = committed_state(self._state_view)
            keys = (Key(domain, subject, RELEASE_CLAIM) for subject in state.iter_subjects(domain, "releases"))
            # A claim by the master-of-record takes precedence over a claim written on its behalf.
            ranked_claims = sorted(
                (write.unconfirmed, state.effective_hlc(key, write), _decode_claim(write.raw))
                for key in keys
                for write in self._state_view.siblings(key)
            )
            by_version = self._claims[domain] = {"": []}
            for _, hlc, (component, version, digest, contents) in ranked_claims:
                claim = VersionClaim(domain, component, version, digest)
                self._content_digests[claim] = contents
                self._claim_hlcs.setdefault(claim, hlc)
                for alias in ("", *_get_version_aliases(claim)):
                    by_version.setdefault(alias, []).append(claim)
        return self._claims[domain]


def _get_version_aliases(claim: VersionClaim) -> tuple[str, str]:
    return claim.version, f"{claim.component}-{claim.version}"


@lru_cache(CACHE_SIZE)
def _decode_artifact_identity(raw: bytes) -> tuple[int, str, str, str]:
    spec = event_pb2.Event.FromString(raw).artifact
    return spec.kind, spec.component, spec.version, spec.digest


@lru_cache(CACHE_SIZE)
def _decode_claim(raw: bytes) -> tuple[str, str, str, tuple[str, ...]]:
    claim = event_pb2.Event.FromString(raw).release_claim
    return claim.component, claim.version, claim.digest, tuple(claim.content_digests)
