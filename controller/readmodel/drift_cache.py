"""Caches drift comparisons, so that equal nodes are compared only once.

A comparison depends on some of the node's own facts, kept as a digest, and on facts of its domain. The comparison
itself is made in `controller/fleet/twin/drift.py`.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Sequence
from typing import NamedTuple

from controller.fleet.drift_onset import onset_of
from controller.fleet.facts import Bodies, Facts
from controller.fleet.layers.attempts import layers_of
from controller.fleet.supply.admission_policy import AdmissionPolicy, main_component
from controller.fleet.supply.config_files import difference_of, labels_of
from controller.fleet.supply.installed import installed_in
from controller.fleet.supply.trust import effective_policy, trust_digest
from controller.fleet.sync_debt import pending_updates
from controller.fleet.twin.drift import NodeDrift
from controller.fleet.twin.drift_waivers import (
    COMPONENTS_FIELD,
    CONFIGURATION_FIELD,
    MEASURED_FIELD,
    POLICY_FIELD,
    VERSION_FIELD,
)
from controller.fleet.twin.effective import policies_of
from controller.fleet.twin.software_drift import DIGEST_FIELD
from controller.readmodel.column_types import NEVER
from federation.events.aspects import (
    ACTUAL_STATE,
    ARTIFACT,
    ARTIFACT_VERDICT,
    DESIRED_STATE,
    DESIRED_STATE_RANKS,
    DRIFT_WAIVER,
    EXISTENCE,
    NODE_ATTEMPTS,
    NODE_SPEC,
    POLICY,
    POLICY_RANKS,
    RELEASE_CLAIM,
)
from federation.events.identifiers import Aspect, Key
from federation.state.state import State
from souverix.v1 import artifact_pb2

#: The fields that can be unknown in a drift, in the order of the bits of `Comparison.drift_unknown`.
#: `COMPONENTS_FIELD` is for all fields of other components.
UNKNOWN_FIELDS = (
    VERSION_FIELD, CONFIGURATION_FIELD, POLICY_FIELD, MEASURED_FIELD, COMPONENTS_FIELD, DIGEST_FIELD,
)  # fmt: skip

#: What decides which content a version has, by collection.
_RELEASE_ASPECTS: dict[str, tuple[Aspect, ...]] = {
    "artifacts": (EXISTENCE, ARTIFACT, ARTIFACT_VERDICT),
    "releases": (RELEASE_CLAIM,),
}

#: Cached comparisons: enough for all combinations of releases, declarations and policies. Each takes about 400 bytes.
MAX_CACHED_COMPARISONS = 32_768

#: Length of a digest. NumPy removes zero bytes at the end of byte strings, so the last byte is never zero.
DIGEST_BYTES = 16
_END = b"\1"

#: Inputs of a node that cannot share a comparison, because its drift depends on the time or on measured values.
UNSHARED = b""


class Comparison(NamedTuple):
    """The result of a comparison, valid for all nodes with the same inputs."""

    #: The target version after applying all policies from the root down to the node's domain.
    effective_version: str = ""
    #: The constraints in force, serialized.
    constraints: bytes = b""
    governing_policy: str = ""
    drift_state: int = 0
    drift_score: float = 0.0
    drift_severity: int = 0
    drift_objects: int = 0
    drift_waived: int = 0
    drift_kinds: tuple[str, ...] = ()
    #: One bit for each of `UNKNOWN_FIELDS`.
    drift_unknown: int = 0
    #: These two are the fields of `Onset`.
    drift_policies_ms: int = NEVER
    drifts_from_own: bool = False
    has_limits: bool = False
    #: These four are fields of `Compliance`.
    compliance: int = 0
    applying_policies: tuple[str, ...] = ()
    rules: int = 0
    violations: int = 0
    #: These three are the fields of `PendingUpdates`.
    version_updates: int = 0
    config_updates: int = 0
    policy_updates: int = 0


class DomainInputs(NamedTuple):
    """The facts that the nodes of a domain share, as digests. Empty if there are none."""

    #: All policies and releases from the root down to the domain.
    policies: bytes = b""
    #: The timestamp caps of the domain.
    timestamp_caps: bytes = b""
    #: An admission policy is enforced. Then the result also depends on the time and on verdicts about artifacts, so no
    #: comparison is shared.
    has_supply_policy: bool = False

    def differs_in_policies(self, other: DomainInputs) -> bool:
        """Returns whether a new comparison is enough after a change from `other`, without reading the node again."""
        return not self.has_supply_policy and self._replace(policies=other.policies) == other


class Basis(NamedTuple):
    """What a row was computed from, besides the node's own facts."""

    domain_inputs: DomainInputs = DomainInputs()
    #: Digest of the node's own facts that the comparison uses. `UNSHARED` if the node cannot share a comparison.
    inputs: bytes = UNSHARED


def inputs_of(bodies: Bodies) -> bytes:
    """Returns the digest of the node's facts that its drift is computed from. Tags are not included, because only those
    that policies name have an effect.
    """
    if bodies.get(DRIFT_WAIVER) is not None:
        return UNSHARED
    desired, actual = bodies.get(DESIRED_STATE), bodies.get(ACTUAL_STATE)
    parts = [b"\0" if desired is None else desired.SerializeToString(deterministic=True)]
    if (record := bodies.get(NODE_ATTEMPTS)) is not None:
        for attempt in layers_of(record.attempts):
            layer = attempt.layer.SerializeToString(deterministic=True)
            parts += [b"\1", attempt.rollout.encode(), attempt.target.encode(), layer]
            parts.append(bytes([attempt.has_succeeded]))  # It ends a purge.
        if (ranks := bodies.get(DESIRED_STATE_RANKS)) is not None:
            parts.append(ranks.SerializeToString())
    if actual is not None:
        reported = (
            actual.reported_version,
            actual.config_hash,
            actual.policy,
            actual.policy_version,
            main_component(bodies.get(NODE_SPEC), actual),
        )
        parts += [b"\0", *map(str.encode, reported)]
        parts.append(actual.configuration.SerializeToString(deterministic=True))
        parts.append(
            actual.applications.SerializeToString() if actual.HasField("applications") else b"\0"
        )
        if actual.components:
            for each in actual.components:
                parts += map(str.encode, (*installed_in(each), each.config_hash))
                if each.HasField("files"):
                    impact, _ = difference_of(each.files, labels_of(bodies.get(NODE_SPEC)))
                    parts += [b"\2", impact.encode(), actual.main_component.encode()]
                if each.is_application:
                    parts += [b"\1", each.updater.encode()]
    return _digest(parts)


def comparison_of(facts: Facts, subject: str, drift: NodeDrift) -> Comparison:
    """Returns the part of a node's drift that is kept."""
    onset = onset_of(facts, subject, drift)
    unknown = {name.partition(".")[0] for name in drift.unknown}
    return Comparison(
        drift.target_version,
        drift.constraints,
        drift.policy.policy,
        drift.state,
        drift.score,
        drift.severity,
        len(drift.objects),
        len(drift.waived),
        tuple(sorted({each.kind for each in drift.objects})),
        sum(1 << bit for bit, name in enumerate(UNKNOWN_FIELDS) if name in unknown),
        NEVER if onset.policies_ms is None else onset.policies_ms,
        onset.is_own,
        drift.has_limits,
        *drift.compliance[:4],
        *pending_updates(drift),
    )


class DriftCacheKey(NamedTuple):
    """The key of a comparison. Nodes with the same key have the same result."""

    policies: bytes
    inputs: bytes
    #: The node's tags that are named by a policy.
    tags: tuple[str, ...]


class Comparisons:
    """Cached comparisons by key."""

    def __init__(self) -> None:
        self._by_key: dict[DriftCacheKey, Comparison] = {}

    def get(self, cache_key: DriftCacheKey) -> Comparison | None:
        """Returns the cached comparison, or None."""
        return self._by_key.get(cache_key)

    def put(self, cache_key: DriftCacheKey, comparison: Comparison) -> None:
        """Caches a comparison, unless it is valid for one node only."""
        if cache_key.inputs == UNSHARED:
            return
        if len(self._by_key) >= MAX_CACHED_COMPARISONS:
            self._by_key.clear()
        self._by_key[cache_key] = comparison


class DomainInputsCache:
    """The `DomainInputs` of each domain, cached until one of them changes."""

    def __init__(self, state: State) -> None:
        self._state = state
        self._by_domain: dict[str, DomainInputs] = {}
        #: By domain: the digest of its own policies, and the tags they name.
        self._policies: dict[str, tuple[bytes, frozenset[str]]] = {}
        #: By digest of all policies down to a domain: the tags they name.
        self._tags: dict[bytes, frozenset[str]] = {b"": frozenset()}
        #: By domain: the digest of its own artifacts.
        self._releases: dict[str, bytes] = {}
        self._timestamp_caps: dict[str, bytes] | None = None

    def forget(self) -> None:
        """Clears the cache, because a policy, an artifact, a timestamp cap or the tree has changed."""
        self._by_domain.clear()
        self._policies.clear()
        self._releases.clear()
        self._tags = {b"": frozenset()}
        self._timestamp_caps = None

    def of(self, domain: str) -> DomainInputs:
        """Returns the inputs that the nodes of a domain share."""
        domain_inputs = self._by_domain.get(domain)
        if domain_inputs is None:
            path = self._state.authority.path_of(domain) or (domain,)
            levels = [level for level in map(self._policies_in, path) if level[0]]
            parts = [digest for digest, _ in levels]
            if releases := [*filter(None, map(self._releases_in, path))]:
                # Of several artifacts of one version, a verified one is its release.
                parts += [*releases, trust_digest(effective_policy(self._state, domain)).encode()]
            policies = _digest(parts) if parts else b""
            self._tags[policies] = frozenset().union(*(tags for _, tags in levels))
            if self._timestamp_caps is None:
                self._timestamp_caps = self._read_timestamp_caps()
            has_supply_policy = (
                AdmissionPolicy(self._state, 0).mode(domain)
                == artifact_pb2.ENFORCEMENT_MODE_ENFORCE
            )
            timestamp_caps = self._timestamp_caps.get(domain, b"")
            domain_inputs = self._by_domain[domain] = DomainInputs(
                policies, timestamp_caps, has_supply_policy
            )
        return domain_inputs

    def cache_key(
        self, domain_inputs: DomainInputs, inputs: bytes, tags: Sequence[str]
    ) -> DriftCacheKey:
        """Returns the key for a node's comparison, from its domain's inputs, its own, and its sorted tags."""
        policy_tags = self._tags[domain_inputs.policies]
        relevant_tags = tuple(tag for tag in tags if tag in policy_tags) if policy_tags else ()
        return DriftCacheKey(domain_inputs.policies, inputs, relevant_tags)

    def _policies_in(self, domain: str) -> tuple[bytes, frozenset[str]]:
        entry = self._policies.get(domain)
        if entry is None:
            parts, tags = [domain.encode()], set[str]()
            # In order of precedence. A timestamp cap can change this order, and when a policy took effect.
            for subject, write, spec in policies_of(self._state, domain):
                stamp = self._state.effective_stamp(Key(domain, subject, POLICY), write)
                parts += [write.raw, str(stamp).encode()]
                parts += sorted(
                    w.raw for w in self._state.siblings(Key(domain, subject, POLICY_RANKS))
                )
                tags.update(spec.tags)
            digest = _digest(parts) if len(parts) > 1 else b""
            entry = self._policies[domain] = (digest, frozenset(tags))
        return entry

    def _releases_in(self, domain: str) -> bytes:
        if domain not in self._releases:
            events = [
                repr((domain, subject, aspect, write.origin, write.sequence)).encode()
                for collection, aspects in _RELEASE_ASPECTS.items()
                for subject in self._state.subjects_of(domain, collection)
                for aspect in aspects
                for write in self._state.siblings(Key(domain, subject, aspect))
            ]
            self._releases[domain] = _digest(sorted(events)) if events else b""
        return self._releases[domain]

    def _read_timestamp_caps(self) -> dict[str, bytes]:
        by_domain: dict[str, list[bytes]] = {}
        for stream, ranges in self._state.timestamp_caps.ranges.items():
            preimage = repr((stream.origin, int(stream.lane), sorted(ranges))).encode()
            by_domain.setdefault(stream.domain, []).append(preimage)
        return {domain: _digest(sorted(preimage)) for domain, preimage in by_domain.items()}


def _digest(parts: Iterable[bytes]) -> bytes:
    digest = hashlib.blake2b(digest_size=DIGEST_BYTES - len(_END))
    for part in parts:
        digest.update(len(part).to_bytes(4, "big"))
        digest.update(part)
    return digest.digest() + _END
