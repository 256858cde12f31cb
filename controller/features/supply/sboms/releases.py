"""Finds release SBOMs by the digests that nodes have measured. A reported version alone is never sufficient."""

from typing import Final, NamedTuple

from controller.fleet.state_view import get_resource_name
from controller.fleet.supply.installed import CORRUPT_DIGEST, InstalledComponent
from controller.fleet.supply.policy_evaluator import SupplyPolicyEvaluator
from controller.fleet.supply.releases import find_release_by_digest
from controller.scheduling.steady_clock import wall_clock_ms
from controller.sync.content.stored_sboms import DeclaredSbom
from federation.events.aspects import ARTIFACT
from federation.events.identifiers import Key
from federation.state.state import FederationState

#: The number of cached results: enough for 1,000 domains with 60 releases each.
CACHE_SIZE: Final = 65_536


class ReleaseSbom(NamedTuple):
    """The release and SBOM that correspond to an installed component."""

    is_measured: bool = True
    #: The artifact's name and version. Empty if no release has the measured digest.
    artifact: str = ""
    version: str = ""
    sbom: DeclaredSbom | None = None


class ReleaseSbomCache:
    """Caches release SBOMs by domain and installed component. The caller must invalidate it when artifacts change."""

    def __init__(self, state: FederationState) -> None:
        self._state = state
        self._cache: dict[tuple[str, InstalledComponent], ReleaseSbom] = {}
        #: Domains whose results were evicted from the cache, and may therefore be affected by any change.
        self._evicted_domains: set[str] = set()

    def get(self, domain: str, installed: InstalledComponent) -> ReleaseSbom:
        """Returns the release and SBOM of an installed component, as seen from `domain`."""
        if installed.digest in ("", CORRUPT_DIGEST):
            return ReleaseSbom(is_measured=False)
        release = self._cache.get((domain, installed))
        if release is None:
            if len(self._cache) >= CACHE_SIZE:
                self._evicted_domains = self.invalidate_all()
            release = self._cache[domain, installed] = self._find(domain, installed)
        return release

    def invalidate(self, domain: str, subject: str) -> set[str]:
        """Invalidates the entries for a changed artifact. Returns the domains whose nodes must be reindexed."""
        write = self._state.winner(Key(domain, subject, ARTIFACT))
        name, event = get_resource_name(domain, subject), write.raw if write is not None else b""
        # Digests appear verbatim in the serialized event.
        stale_keys = [
            key for key, release in self._cache.items() if release.artifact == name or key[1].digest.encode() in event
        ]
        for key in stale_keys:
            del self._cache[key]
        domains, self._evicted_domains = self._evicted_domains | {key[0] for key in stale_keys}, set()
        return domains

    def invalidate_all(self) -> set[str]:
        """Clears the cache. Returns the domains whose nodes must be reindexed."""
        domains = self._evicted_domains | {domain for domain, _ in self._cache}
        self._cache, self._evicted_domains = {}, set()
        return domains

    def _find(self, domain: str, installed: InstalledComponent) -> ReleaseSbom:
        supply_policy = SupplyPolicyEvaluator(self._state, wall_clock_ms())
        component, version, digest = installed
        release = find_release_by_digest(supply_policy, domain, component, digest, version)
        if release is None:
            return ReleaseSbom()
        declared_in, reference = release.artifact.split("/")[1], release.sbom
        sbom = DeclaredSbom.from_reference(declared_in, reference) if reference is not None else None
        return ReleaseSbom(artifact=release.artifact, version=release.spec.version, sbom=sbom)
