"""Caches drift comparisons, so that equivalent nodes are compared only once.

Invariant: nodes with the same cache key have the same drift. The key consists of a digest of the domain's policies and
releases, a digest of the relevant node records, and the node's tags that policies select on.

For example, if 10,000 nodes differ only in running version 1.0 or 2.0, a policy change costs two comparisons. Nodes
whose drift depends on the time are never cached. Measured values enter the node's digest only as `LimitResults`. These
identify their limits, so after a limit has changed, no cached comparison matches a node until it is read again.

This design is specific to Souverix. The comparison itself is in `controller/fleet/twin/drift.py`.
"""

import hashlib
import sys
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import NamedTuple

from controller.fleet.assignment import record
from controller.fleet.assignment.assigned import AssignedNode
from controller.fleet.assignment.evidence import is_down
from controller.fleet.assignment.guard import may_have_own_configuration
from controller.fleet.assignment.policy_statuses import serialize_policy_statuses
from controller.fleet.assignment.redundancy_groups import find_group_rule
from controller.fleet.assignment.report import (
    find_collateral_failure,
    find_soaking_update,
    list_failed_targets,
    was_interrupted,
)
from controller.fleet.assignment.restore_holds import get_declared_content
from controller.fleet.assignment.rules import choose_first_revision, id_or_empty
from controller.fleet.assignment.states import BROKEN_PHASES
from controller.fleet.desired.change_rules import can_delay_changes, get_inherited_constraints
from controller.fleet.drift_waivers import COMPONENTS_FIELD, MEASURED_FIELD, POLICY_FIELD
from controller.fleet.gate.pending_changes import has_declared_changes
from controller.fleet.revisions.history import PolicyHistory, histories_on_path
from controller.fleet.state_view import Bodies, exists
from controller.fleet.supply.config_files import describe_file_drift, get_node_labels
from controller.fleet.supply.installed import to_installed_component
from controller.fleet.supply.policy_evaluator import SupplyPolicyEvaluator
from controller.fleet.supply.trust import effective_policy, trust_digest
from controller.fleet.sync_debt import pending_updates
from controller.fleet.twin.component_views import ComponentVersions
from controller.fleet.twin.drift import NodeDrift
from controller.fleet.twin.drift_onset import find_drift_onset
from controller.fleet.twin.hops import is_behind_air_gap
from controller.fleet.twin.value_limits import DomainLimits, LimitResults
from controller.readmodel.column_types import NEVER
from federation.events.aspects import (
    ACTUAL_STATE,
    ARTIFACT,
    ARTIFACT_VERDICT,
    DESIRED_STATE,
    DRIFT_WAIVER,
    EXISTENCE,
    NODE_ASSIGNMENT,
    NODE_SPEC,
    PLACEMENT,
    POLICY,
    RELEASE_CLAIM,
    RESTORE_HOLD,
)
from federation.events.identifiers import Aspect, Key
from federation.state.state import FederationState
from souverix.internal.v1 import records_pb2
from souverix.v1 import node_pb2

#: The fields whose drift can be unknown, in the bit order of `DriftComparison.drift_unknown`. `COMPONENTS_FIELD`
#: represents all component fields.
UNKNOWN_FIELDS = (COMPONENTS_FIELD, POLICY_FIELD, MEASURED_FIELD)

#: By collection, the aspects that determine which content a version resolves to.
_RELEASE_ASPECTS: dict[str, tuple[Aspect, ...]] = {
    "artifacts": (EXISTENCE, ARTIFACT, ARTIFACT_VERDICT),
    "releases": (RELEASE_CLAIM,),
}

#: Cache capacity, sized for all combinations of releases, overrides and policies. An entry takes about 400 bytes.
MAX_CACHED_COMPARISONS = 32_768

#: Digest length. The last byte is always nonzero, because NumPy strips trailing zero bytes from byte strings.
DIGEST_BYTES = 16
_END = b"\1"

#: Input digest for a node whose drift depends on the time, and so cannot be cached.
UNCACHEABLE = b""


class DriftComparison(NamedTuple):
    """The result of a comparison, valid for all nodes with the same inputs."""

    target_versions: ComponentVersions = ()
    #: The result of `serialize_policy_statuses`.
    policy_statuses: bytes = b""
    #: True if the version guard is withholding a component that is not held.
    is_guarded: bool = False
    #: The result of `has_declared_changes`.
    has_declared_changes: bool = False
    #: The effective constraints, serialized.
    constraints: bytes = b""
    governing_policy: str = ""
    #: The resource names of `applying_policies`, whose IDs are unique only within a domain.
    policy_names: tuple[str, ...] = ()
    drift_state: int = 0
    drift_score: float = 0.0
    drift_severity: int = 0
    drift_objects: int = 0
    drift_unassigned: int = 0
    drift_waived: int = 0
    drift_kinds: tuple[str, ...] = ()
    #: One bit for each of `UNKNOWN_FIELDS`.
    drift_unknown: int = 0
    #: The next two fields describe when the drift started.
    drift_policies_ms: int = NEVER
    drifts_from_own: bool = False
    has_limits: bool = False
    #: The next four fields describe policy compliance.
    compliance: int = 0
    applying_policies: tuple[str, ...] = ()
    rules: int = 0
    violations: int = 0
    #: The next three fields count pending updates.
    version_updates: int = 0
    config_updates: int = 0
    policy_updates: int = 0


class DomainInputs(NamedTuple):
    """Digests of the drift inputs that all nodes in a domain share. A digest is empty if there is no such input."""

    #: All policies, supply policies and releases from the root down to the domain, and whether it delays changes.
    policies: bytes = b""
    #: The timestamp caps of the domain.
    timestamp_caps: bytes = b""

    def differs_only_in_policies(self, other: DomainInputs) -> bool:
        """Returns whether only the policies differ from `other`, so that nodes can be compared without a full read."""
        return self._replace(policies=other.policies) == other


class RowInputs(NamedTuple):
    """The inputs from which a row's drift comparison was computed."""

    domain_inputs: DomainInputs = DomainInputs()
    #: Digest of the node records that the comparison uses, or `UNCACHEABLE` if the comparison cannot be cached.
    inputs: bytes = UNCACHEABLE


def digest_node_inputs(
    domain: str,
    subject: str,
    bodies: Bodies,
    limit_results: LimitResults,
    get_assigned_node: Callable[[], AssignedNode],
) -> bytes:
    """Returns a digest of the node records that determine its drift.

    Current tags are excluded, because only tags used by policies matter. `get_assigned_node` is only called if the node
    has an override, an assignment or a restore hold, or is expecting an assignment.
    """
    if bodies.get(DRIFT_WAIVER) is not None or limit_results.depends_on_time:
        return UNCACHEABLE
    desired_state, actual_state = bodies.get(DESIRED_STATE), bodies.get(ACTUAL_STATE)
    spec = bodies.get(NODE_SPEC) or node_pb2.NodeSpec()
    parts = [b"\0" if desired_state is None else desired_state.SerializeToString(deterministic=True)]
    parts += spec.component_type.encode(), limit_results.serialize()
    if NODE_ASSIGNMENT in bodies or _expects_assignment(bodies.get(PLACEMENT), spec):
        parts += _iter_assignment_inputs(get_assigned_node())
    if desired_state is not None and (invalid_components := get_assigned_node().invalid_override_components):
        parts.append(repr(invalid_components).encode())
    if RESTORE_HOLD in bodies:
        for state, *differences in get_assigned_node().unexplained_components.values():
            parts.append(repr((state.name, get_declared_content(state), differences)).encode())
    if actual_state is not None:
        parts += _report_inputs(domain, subject, actual_state, spec)
    return _digest(parts)


def _expects_assignment(placement: records_pb2.Placement | None, spec: node_pb2.NodeSpec) -> bool:
    """Returns whether a node has moved with an assignment, or may have been retagged."""
    return placement is not None and (
        placement.assignment_generation > 0
        or (placement.HasField("initial_tags") and placement.initial_tags.values != spec.tags)
    )


def _iter_assignment_inputs(node: AssignedNode) -> Iterator[bytes]:
    """Yields the parts of a node's assignment that affect its drift, serialized for hashing."""
    # A pinned revision may no longer be in the policy history, in which case the cache key does not cover its tags.
    is_selected = (node.is_selected_by(*pin) for pin in sorted(node.record.pins.items()))
    assignment = (node.state_view, node.domain, node.subject, node.record)
    yield bytes([record.is_in_transit(*assignment), record.has_revoked_writer(*assignment), *is_selected])
    yield record.get_assignment_cache_key(node.record)
    if changed_tags := node.recorded_tags ^ node.current_declaration.tags:
        yield repr((node.awaits_pins, sorted(changed_tags))).encode()
    # The components of the next step depend on which components of a broken step are down.
    for step in node.record.steps:
        if step.state in BROKEN_PHASES:
            yield bytes(is_down(node.report, component.name) for component in step.components)


def _report_inputs(domain: str, subject: str, actual: node_pb2.ActualState, spec: node_pb2.NodeSpec) -> Iterator[bytes]:
    """Yields the parts of a node's report that affect its drift, serialized for hashing."""
    flags = (actual.stores_documents, actual.HasField("applications"))
    yield repr((actual.policy, actual.policy_version, flags)).encode()
    yield actual.applications.SerializeToString()
    for component in actual.components:
        values = (
            *to_installed_component(component),
            *(component.config_hash, component.HasField("configuration")),
            *(component.updater, component.is_application, component.is_unmanaged),
            *(component.version_was_declared, component.configuration_was_declared),
            may_have_own_configuration(component),
            component.applied_spec_digest,
            describe_file_drift(component.files, get_node_labels(domain, subject, spec))[0]
            if component.HasField("files")
            else None,
            # The version guard uses the node's update history to order versions such as Git hashes.
            sorted({(update.previous_version, update.version) for update in component.updates}),
            list_failed_targets(component),
            find_collateral_failure(component),
            find_soaking_update(component) is None,
            was_interrupted(component),
        )
        yield repr(values).encode()
        yield component.configuration.SerializeToString(deterministic=True)
        if component.verification.pinned:  # Plans group nodes by this digest too.
            yield b"pinned"


def summarize_drift(drift: NodeDrift) -> DriftComparison:
    """Extracts the part of a node's drift that the read model stores."""
    onset = find_drift_onset(drift)
    unknown = {name.partition(".")[0] for name in drift.unknown}
    return DriftComparison(
        drift.target_versions,
        serialize_policy_statuses(drift.node),
        len(drift.guarded) > len(drift.held),
        has_declared_changes(drift.node),
        drift.node.desired.desired.constraints.SerializeToString(deterministic=True),
        drift.policy.policy,
        tuple(sorted(policy.name for policy in drift.node.desired.policies)),
        drift.state,
        drift.score,
        drift.severity,
        len(drift.objects),
        len(drift.objects) - len(drift.assigned_objects),
        len(drift.waived),
        tuple(sorted({drift_object.kind for drift_object in drift.assigned_objects})),
        sum(1 << bit for bit, name in enumerate(UNKNOWN_FIELDS) if name in unknown),
        NEVER if onset.policies_ms is None else onset.policies_ms,
        onset.is_per_node,
        drift.has_limits,
        *drift.compliance[:4],
        *pending_updates(drift),
    )


class DriftCacheKey(NamedTuple):
    """The key of a comparison. Nodes with the same key have the same result."""

    policies: bytes
    inputs: bytes
    #: The node's tags that at least one policy selects on.
    tags: tuple[str, ...]


class ComparisonCache:
    """Cached comparisons by key."""

    def __init__(self) -> None:
        self._by_key: dict[DriftCacheKey, DriftComparison] = {}

    def get(self, cache_key: DriftCacheKey) -> DriftComparison | None:
        """Returns the cached comparison, or None."""
        return self._by_key.get(cache_key)

    def put(self, cache_key: DriftCacheKey, comparison: DriftComparison) -> None:
        """Caches a drift comparison, unless the result cannot be shared between nodes."""
        if cache_key.inputs == UNCACHEABLE:
            return
        if len(self._by_key) >= MAX_CACHED_COMPARISONS:
            self._by_key.clear()
        self._by_key[cache_key] = comparison


class DomainInputsCache:
    """Caches the `DomainInputs` of each domain."""

    def __init__(self, state: FederationState) -> None:
        self._state = state
        self._by_domain: dict[str, DomainInputs] = {}
        self._limits: dict[str, DomainLimits] = {}
        #: The tags that a domain's policies select on, keyed by the digest of those policies.
        self._tags: dict[bytes, frozenset[str]] = {b"": frozenset()}
        #: The digest of each domain's own artifacts and releases.
        self._releases: dict[str, bytes] = {}
        self._timestamp_caps: dict[str, bytes] | None = None
        #: The time for which the inputs are valid. A comparison must use it in order to be cached.
        self.now_ms = 0
        #: The times at which the same artifact verdicts are expired as at `now_ms`.
        self._valid_times_ms = range(sys.maxsize)
        #: Incremented whenever the time passes the expiry of a verdict.
        self.expiry_count = 0
        #: The domains in `_releases` that have an artifact with an expired verdict.
        self._with_expired_verdicts: set[str] = set()

    @property
    def next_expiry_ms(self) -> int:
        """The Unix time at which the next artifact verdict in use expires."""
        return self._valid_times_ms.stop

    def set_time(self, now_ms: int) -> bool:
        """Sets the time at which artifact verdicts are evaluated. Returns whether that may have changed any inputs."""
        self.now_ms = now_ms
        if now_ms in self._valid_times_ms:
            return False
        self._valid_times_ms = range(sys.maxsize)
        self.expiry_count += 1
        self.invalidate()
        return True

    def invalidate(self) -> None:
        """Clears the cache. Call this when a policy, an artifact, a timestamp cap or the domain tree changes."""
        self._by_domain.clear()
        self._limits.clear()
        self._releases.clear()
        self._with_expired_verdicts.clear()
        self._tags = {b"": frozenset()}
        self._timestamp_caps = None

    def get(self, domain: str) -> DomainInputs:
        """Returns the inputs that the nodes of a domain share."""
        domain_inputs = self._by_domain.get(domain)
        if domain_inputs is None:
            path = self._state.authority.get_path(domain) or (domain,)
            histories = histories_on_path(self._state, domain)
            parts = [self._policy_inputs(history) for history in histories]
            if releases := [*filter(None, map(self._digest_releases, path))]:
                # Trust affects the result: if several artifacts have the same version, a verified artifact is
                # preferred.
                parts += [*releases, trust_digest(effective_policy(self._state, domain)).encode()]
            if owner := SupplyPolicyEvaluator(self._state, self.now_ms).find_enforcing_domain(domain):
                parts.append(f"enforced by {owner}".encode())
            levels = get_inherited_constraints(self._state, domain)
            if any(level.blocker for level in levels):
                parts.append(b"observe-only")
            elif can_delay_changes(
                levels,
                has_groups=bool(find_group_rule(self._state, domain)),
                is_air_gapped=is_behind_air_gap(self._state, domain),
            ):
                parts.append(b"delayed")
            policies_digest = _digest(parts) if parts else b""
            self._tags[policies_digest] = frozenset(
                tag for history in histories for revision in history.revisions for tag in revision.spec.tags
            )
            if self._timestamp_caps is None:
                self._timestamp_caps = self._read_timestamp_caps()
            timestamp_caps = self._timestamp_caps.get(domain, b"")
            domain_inputs = self._by_domain[domain] = DomainInputs(policies_digest, timestamp_caps)
        return domain_inputs

    def has_expired_verdict(self, domain: str) -> bool:
        """Returns whether an artifact of a domain or its ancestors has a verdict that expired and was not renewed."""
        path = self._state.authority.get_path(domain) or (domain,)
        return any(self._digest_releases(owner) and owner in self._with_expired_verdicts for owner in path)

    def get_limits(self, domain: str) -> DomainLimits:
        """Returns the value limits that may apply to a domain's nodes."""
        if domain not in self._limits:
            self._limits[domain] = DomainLimits(histories_on_path(self._state, domain))
        return self._limits[domain]

    def selector_tags(self, domain: str) -> frozenset[str]:
        """Returns the tags that the domain's own and inherited policies select on."""
        return self._tags[self.get(domain).policies]

    def cache_key(self, domain_inputs: DomainInputs, inputs: bytes, tags: Sequence[str]) -> DriftCacheKey:
        """Builds a node's cache key from the domain inputs, the node's input digest and its sorted tags."""
        policy_tags = self._tags[domain_inputs.policies]
        relevant_tags = tuple(tag for tag in tags if tag in policy_tags) if policy_tags else ()
        return DriftCacheKey(domain_inputs.policies, inputs, relevant_tags)

    def _policy_inputs(self, history: PolicyHistory) -> bytes:
        """Serializes a policy's state in one domain, for hashing. Aborts can differ between domains."""
        key = Key(history.owner, history.subject, POLICY)
        write, siblings = self._state.winner(key), self._state.siblings(key)
        values = (
            history.name,
            write and (write.dot, self._state.effective_hlc(key, write)),
            # A merged value can change, or become invalid, while the top-ranked write stays the same.
            write and len(siblings) > 1 and (write.raw, sorted(sibling.dot for sibling in siblings)),
            *map(id_or_empty, (history.current, history.target, history.stable, history.baseline)),
            id_or_empty(choose_first_revision(history)),
            id_or_empty(history.find_undo(history.target) if history.target else None),
            history.local_retries,
            bool(history.site),  # A site tests a revision even if it skips its waves elsewhere.
            [
                (revision.id, revision.is_aborted, revision.has_passed_waves, revision.time_ms)
                for revision in history.revisions
            ],
        )
        return repr(values).encode()

    def _digest_releases(self, domain: str) -> bytes:
        if domain not in self._releases:
            events = [
                repr((domain, subject, aspect, write.dot, write is self._state.winner(key))).encode()
                for collection, aspects in _RELEASE_ASPECTS.items()
                for subject in self._state.iter_subjects(domain, collection)
                for aspect in aspects
                for key in [Key(domain, subject, aspect)]
                for write in self._state.siblings(key)
            ]
            if events:
                events += self._iter_verdict_inputs(domain)
            self._releases[domain] = _digest(sorted(events)) if events else b""
        return self._releases[domain]

    def _iter_verdict_inputs(self, domain: str) -> Iterator[bytes]:
        """Yields the serialized inputs that decide which verdicts of a domain's own artifacts are valid."""
        yield trust_digest(effective_policy(self._state, domain)).encode()
        for subject in self._state.iter_subjects(domain, "artifacts"):
            verdict = ARTIFACT_VERDICT.read(self._state, domain, subject)
            if verdict is None or not verdict.HasField("expire_time"):
                continue
            expiry_ms, times_ms = verdict.expire_time.ToMilliseconds(), self._valid_times_ms
            if expiry_ms > self.now_ms:
                self._valid_times_ms = range(times_ms.start, min(times_ms.stop, expiry_ms))
            else:
                self._valid_times_ms = range(max(times_ms.start, expiry_ms), times_ms.stop)
                if exists(self._state, domain, subject):
                    self._with_expired_verdicts.add(domain)
                yield subject.encode()

    def _read_timestamp_caps(self) -> dict[str, bytes]:
        """Returns a digest of each domain's timestamp caps, which limit the effective time of its events."""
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
