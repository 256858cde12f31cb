"""Finds the SBOMs of the releases that nodes have measured. A version alone never leads to an SBOM."""

from __future__ import annotations

from typing import Final, NamedTuple

from controller.fleet.facts import resource_name
from controller.fleet.supply.admission_policy import AdmissionPolicy
from controller.fleet.supply.installed import CORRUPT_DIGEST, InstalledComponent
from controller.fleet.supply.releases import find_release_by_digest
from controller.scheduling.steady_clock import wall_clock_ms
from controller.sync.content.stored_sboms import DeclaredSbom
from federation.events.aspects import ARTIFACT
from federation.events.identifiers import Key
from federation.state.state import FederationState

#: Results that are cached: those of a thousand domains with sixty releases each.
CACHE_SIZE: Final = 65_536


class ReleaseSbom(NamedTuple):
    """What is declared about the content of a component."""

    is_measured: bool = True
    #: Name of the artifact, and its version. Empty: no release has this content.
    artifact: str = ""
    version: str = ""
    sbom: DeclaredSbom | None = None


class ReleaseSboms:
    """The SBOMs by domain and installed content. Tell it of changes with `forget` and `forget_all`."""

    def __init__(self, state: FederationState) -> None:
        self._state = state
        self._cache: dict[tuple[str, InstalledComponent], ReleaseSbom] = {}
        #: Domains for which a result was given that is not in the cache.
        self._uncached: set[str] = set()

    def of(self, domain: str, installed: InstalledComponent) -> ReleaseSbom:
        """Returns the release and the SBOM of a component on a node of a domain."""
        if installed.digest in ("", CORRUPT_DIGEST):
            return ReleaseSbom(is_measured=False)
        found = self._cache.get((domain, installed))
        if found is None:
            if len(self._cache) >= CACHE_SIZE:
                self._uncached = self.forget_all()
            found = self._cache[domain, installed] = self._find(domain, installed)
        return found

    def forget(self, domain: str, subject: str) -> set[str]:
        """Follows a change of an artifact. Returns the domains in which nodes may have other SBOMs now."""
        write = self._state.winner(Key(domain, subject, ARTIFACT))
        name, event = resource_name(domain, subject), write.raw if write is not None else b""
        # A digest appears literally in the event.
        stale = [
            key
            for key, found in self._cache.items()
            if found.artifact == name or key[1].digest.encode() in event
        ]
        for key in stale:
            del self._cache[key]
        domains, self._uncached = self._uncached | {key[0] for key in stale}, set()
        return domains

    def forget_all(self) -> set[str]:
        """Empties the cache. Returns the domains for which results were given."""
        domains = self._uncached | {domain for domain, _ in self._cache}
        self._cache, self._uncached = {}, set()
        return domains

    def _find(self, domain: str, installed: InstalledComponent) -> ReleaseSbom:
        supply_policy = AdmissionPolicy(self._state, wall_clock_ms())
        component, version, digest = installed
        release = find_release_by_digest(supply_policy, domain, component, digest, version)
        if release is None:
            return ReleaseSbom()
        declared_in, reference = release.artifact.split("/")[1], release.sbom
        sbom = DeclaredSbom.of(declared_in, reference) if reference is not None else None
        return ReleaseSbom(artifact=release.artifact, version=release.spec.version, sbom=sbom)
