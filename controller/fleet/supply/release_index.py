"""Which release a version names in a domain (decision 136).

The first artifact of a version claims it for its digest. A claim is never replaced or deleted. Along a domain's path
the topmost claim holds, and within a domain the first.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterator, Mapping
from functools import lru_cache
from typing import Final, NamedTuple

from controller.fleet.facts import Facts, exists, resource_name, state_of
from federation.events.aspects import ARTIFACT, RELEASE_CLAIM
from federation.events.codec import Write
from federation.events.identifiers import Key
from souverix.internal.v1 import event_pb2
from souverix.v1 import artifact_pb2, supply_chain_pb2

#: Size of the cache of decoded artifacts and claims, keyed by the event's bytes. About 300 bytes each.
CACHE_SIZE: Final = 65_536


class Claim(NamedTuple):
    """A version of a component, and the digest that a domain has given it."""

    domain: str
    component: str
    version: str
    digest: str

    def __str__(self) -> str:
        """Returns a sentence for people."""
        return (
            f"version {self.version} of {self.component} is {self.digest} in domain {self.domain}"
        )


class DeclaredArtifact(NamedTuple):
    """An artifact, also a deleted one."""

    #: What it says of its version. It may have no recorded claim.
    claim: Claim
    subject: str
    write: Write[artifact_pb2.ArtifactSpec]
    kind: int
    exists: bool

    @property
    def name(self) -> str:
        """The resource name."""
        return resource_name(self.claim.domain, self.subject)


def claim_subject(component: str, version: str) -> str:
    """Returns the subject under which a domain records its claim of a version."""
    digest = hashlib.sha256(f"{component}\0{version}".encode()).hexdigest()
    return f"releases/{digest[:40]}"


def covers(release: artifact_pb2.ArtifactSpec | Claim, version: str, component: str) -> bool:
    """Tells whether a release can be the content of a version, which is written "1.4.7" or "souverix-rempart-1.4.7".

    An empty `component` stands for any.
    """
    if version == f"{release.component}-{release.version}":
        return True
    return version == release.version and component in ("", release.component)


class ReleaseIndex:
    """The claims and artifacts by the present facts. It caches them, so use one instance for one decision or pass."""

    def __init__(self, facts: Facts) -> None:
        self._facts = facts
        self._claims: dict[str, dict[str, list[Claim]]] = {}
        self._content_digests: dict[Claim, tuple[str, ...]] = {}
        self._irreversible: dict[tuple[str, str], dict[str, str]] = {}
        self._artifacts: dict[str, dict[str, list[DeclaredArtifact]]] = {}

    def path(self, domain: str) -> tuple[str, ...]:
        """Returns the domains from the root down to this one."""
        return tuple(state_of(self._facts).authority.path_of(domain) or (domain,))

    def claim(self, domain: str, version: str, component: str) -> Claim | None:
        """Returns the claim that holds in a domain. None: there is none, or an artifact without a claim comes first."""
        for owner in self.path(domain):
            for claim in self._claims_of(owner).get(version, ()):
                if covers(claim, version, component):
                    return claim
            if any(each.exists for each in self._declared_in(owner, version, component)):
                return None
        return None

    def is_claimed(self, claim: Claim) -> bool:
        """Tells whether a claim is recorded, even if another one holds."""
        return claim in self._claims_of(claim.domain).get(claim.version, ())

    def declared(self, domain: str, version: str, component: str) -> Iterator[DeclaredArtifact]:
        """Yields the artifacts of a version along a domain's path, the topmost first, also deleted ones."""
        for owner in self.path(domain):
            yield from self._declared_in(owner, version, component)

    def artifacts(self, domain: str, version: str, component: str) -> Iterator[DeclaredArtifact]:
        """Yields the artifacts that are the release of a version in a domain, the topmost first."""
        for each in self.declared(domain, version, component):
            if each.exists:
                claim = self.claim(domain, version, component or each.claim.component)
                if claim is None or claim.digest == each.claim.digest:
                    yield each

    def all_artifacts(self, domain: str) -> Iterator[DeclaredArtifact]:
        """Yields the artifacts of one domain, also deleted ones."""
        for version, artifacts in self._artifacts_of(domain).items():
            yield from (each for each in artifacts if each.claim.version == version)

    def irreversible_versions(self, domain: str, component: str) -> Mapping[str, str]:
        """Returns the `irreversibleReason` reasons of a component's releases in a domain, by both spellings of the version."""
        if (domain, component) not in self._irreversible:
            self._irreversible[domain, component] = {
                spelling: reason
                for owner in self.path(domain)
                for each in self.all_artifacts(owner)
                if each.exists and each.claim.component == component
                if (reason := each.write.body().irreversible_reason)
                and not self.why_held_back(each.claim)
                for spelling in _spellings(each.claim)
            }
        return self._irreversible[domain, component]

    def why_held_back(self, artifact: Claim) -> str:
        """Returns why an artifact is not the release of its version, for people; empty if it is."""
        claim = self.claim(artifact.domain, artifact.version, artifact.component)
        if claim is None or claim.digest == artifact.digest:
            return ""
        return f"{claim}, not {artifact.digest}"

    def why_disputed(self, domain: str, version: str, component: str) -> str:
        """Returns why a domain's declarations of a version are held back, for people; empty if they are not.

        They may mean the content of an artifact that has lost. Its nodes must not get another content unasked.
        """
        claim = self.claim(domain, version, component)
        if claim is None:
            return ""
        for each in self.declared(domain, version, component):
            values = self._facts.siblings(Key(each.claim.domain, each.subject, ARTIFACT))
            for value in values if each.exists else ():
                other = Claim(each.claim.domain, *_identity_in(value.raw)[1:])
                if other.digest != claim.digest and covers(other, version, component):
                    return f"{claim}, but {each.name} says {other.digest}: delete or settle that artifact"
        return ""

    def earlier_version(self, domain: str, spec: artifact_pb2.ArtifactSpec) -> str:
        """Returns another version of the component that first had what signatures of an artifact can name: its digest,
        or one of its files. Empty: there is none.
        """
        signed = {spec.digest, *(each.digest for each in spec.platforms if not each.image_id)}
        for owner in self.path(domain):
            unclaimed = [a.claim for a in self.all_artifacts(owner) if not self.is_claimed(a.claim)]
            for each in (*unclaimed, *self._claims_of(owner)[""]):
                digests = (each.digest, *self._content_digests.get(each, ()))
                if each.component == spec.component and not signed.isdisjoint(digests):
                    return "" if each.version == spec.version else each.version
        return ""

    def _declared_in(self, domain: str, version: str, component: str) -> Iterator[DeclaredArtifact]:
        for each in self._artifacts_of(domain).get(version, ()):
            # Firmware is a part of a node, so it is never meant where no component is named.
            is_meant = component or each.kind != supply_chain_pb2.ARTIFACT_KIND_FIRMWARE
            if is_meant and covers(each.claim, version, component):
                yield each

    def _artifacts_of(self, domain: str) -> dict[str, list[DeclaredArtifact]]:
        """Returns the artifacts of a domain by both spellings of their version."""
        if domain not in self._artifacts:
            by_version = self._artifacts[domain] = {}
            for subject in sorted(state_of(self._facts).subjects_of(domain, "artifacts")):
                if (write := self._facts.winner(Key(domain, subject, ARTIFACT))) is not None:
                    kind, *identity = _identity_in(write.raw)
                    claim, is_there = Claim(domain, *identity), exists(self._facts, domain, subject)
                    artifact = DeclaredArtifact(claim, subject, write, kind, is_there)
                    for spelling in _spellings(claim):
                        by_version.setdefault(spelling, []).append(artifact)
        return self._artifacts[domain]

    def _claims_of(self, domain: str) -> dict[str, list[Claim]]:
        """Returns the claims of a domain, the first one first: by both spellings of their version, and all by ""."""
        if domain not in self._claims:
            state = state_of(self._facts)
            keys = (
                Key(domain, each, RELEASE_CLAIM) for each in state.subjects_of(domain, "releases")
            )
            # That of the master-of-record comes before one that was written in its place.
            ranked = sorted(
                (write.unconfirmed, state.effective_stamp(key, write), _claim_in(write.raw))
                for key in keys
                for write in self._facts.siblings(key)
            )
            by_version = self._claims[domain] = {"": []}
            for _, _, (component, version, digest, contents) in ranked:
                claim = Claim(domain, component, version, digest)
                self._content_digests[claim] = contents
                for spelling in ("", *_spellings(claim)):
                    by_version.setdefault(spelling, []).append(claim)
        return self._claims[domain]


def _spellings(claim: Claim) -> tuple[str, str]:
    return claim.version, f"{claim.component}-{claim.version}"


@lru_cache(CACHE_SIZE)
def _identity_in(raw: bytes) -> tuple[int, str, str, str]:
    spec = event_pb2.Event.FromString(raw).artifact
    return spec.kind, spec.component, spec.version, spec.digest


@lru_cache(CACHE_SIZE)
def _claim_in(raw: bytes) -> tuple[str, str, str, tuple[str, ...]]:
    claim = event_pb2.Event.FromString(raw).release_claim
    return claim.component, claim.version, claim.digest, tuple(claim.content_digests)
