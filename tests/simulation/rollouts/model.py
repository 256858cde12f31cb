"""An independent model of policies and their merge. No controller reads it, and no crash or restore changes it."""

import zlib
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from google.protobuf.struct_pb2 import Struct

from controller.fleet.revisions.decisions import RolloutId
from controller.fleet.state_view import StateView, exists, get_authority_table
from federation.events.aspects import DESIRED_STATE, DOMAIN_SPEC, LIFECYCLE, NODE_SPEC, POLICY, ROLLOUT_DECISION_LOG
from federation.events.identifiers import Key
from souverix.v1 import authority_pb2, domain_pb2, lifecycle_pb2, node_pb2, policy_pb2, rollout_pb2
from tests.simulation.fields.ledger import FieldEdit

ROOT = "d0"
COMPONENTS = ("db", "sip")
VERSION = "version"

#: The component that jobs restart.
JOB_COMPONENT = "db"

#: A component that policies can remove and install again. It has no configuration, and is always declared together
#: with its updater, so a removal merges like a version: `REMOVED`.
APPLICATION, UPDATER, REMOVED = "web", "systemd", -1

MINUTE_MS, DAY_MINUTES = 60_000, 24 * 60

#: A maintenance window stays open for longer than any history lasts.
WINDOW_MINUTES = 12 * 60

#: All values are small numbers. This version has `irreversibleReason`.
IRREVERSIBLE_REASON = 5
#: With any of these values, a component fails after its soak time, is rolled back by the agent, or stays down.
BAD_VALUES = FAILS_LATE, FALLS_BACK, CRASHES = 7, 8, 9

#: Every node of a rollout has the first tag, unlike the nodes that other parts of the simulation create.
#: The other tags select waves, and never change.
MANAGED, CANARY, PILOT = "managed", "canary", "pilot"

#: One component's version and configuration, such as `{"version": 2, "port": 1}`.
Values = dict[str, int]
#: Values by component.
Spec = dict[str, Values]

#: The node label that names a redundancy group.
GROUP_LABEL = "pair"


class Policy(NamedTuple):
    """Identifies a policy."""

    owner: str
    id: str

    @property
    def subject(self) -> str:
        """The policy's subject in its domain."""
        return f"policies/{self.id}"

    @property
    def name(self) -> str:
        """The resource name."""
        return f"domains/{self.owner}/{self.subject}"

    def read(self, state_view: StateView) -> policy_pb2.PolicySpec | None:
        """Returns the spec that `export` would write, or None if the policy does not exist."""
        is_present = exists(state_view, self.owner, self.subject)
        return POLICY.read(state_view, self.owner, self.subject) if is_present else None


@dataclass(slots=True)
class Edit:
    """A user's revision and its outcome."""

    #: None: the policy was deleted.
    spec: policy_pb2.PolicySpec | None
    time_ms: int
    #: When the fleet was last at rest before the edit, or 0 if the edit was made during the initial faults.
    last_rest_ms: int
    #: Whether the revision was approved, or its domain required no approval when the revision was written.
    is_approved: bool
    #: The writes to the policy that the revision's author had seen, including its own.
    writes: frozenset[FieldEdit]
    #: The revisions that a merge revision was built from.
    parents: Sequence[Edit]
    #: Whether a user or the failure limit has aborted this revision's rollout, anywhere.
    was_aborted: bool = False
    #: The node ID and step ID of each update to this revision.
    steps: set[tuple[str, str]] = field(default_factory=set)
    #: The tags that each of those nodes had when its update started.
    tags: dict[str, Collection[str]] = field(default_factory=dict)
    #: The IDs of the nodes whose update was decided while they belonged to the last wave for a partial change.
    moved: set[str] = field(default_factory=set)
    #: The node ID and step ID of each update in which another source hid part of the change.
    partial_steps: set[tuple[str, str]] = field(default_factory=set)
    #: The change that each step outside a site had to test. If its zone later becomes a site, the site's own change is
    #: the whole spec, because no revision has passed the site's waves.
    tested_changes: dict[tuple[str, str], Change] = field(default_factory=dict)

    @property
    def may_be_aborted(self) -> bool:
        """Whether the revision was aborted, or merges one that was."""
        return self.was_aborted or any(parent.may_be_aborted for parent in self.parents)

    @property
    def may_run(self) -> bool:
        """Whether the revision is approved, or merges revisions that all are."""
        return self.is_approved or (len(self.parents) > 1 and all(parent.may_run for parent in self.parents))


class Change(NamedTuple):
    """The difference between two specs of a policy. None stands for a policy that does not exist."""

    policy: Policy
    old: policy_pb2.PolicySpec | None
    new: policy_pb2.PolicySpec | None

    def is_contained_in(self, spec: Spec) -> bool:
        """Returns whether `spec` has every value that the change adds or replaces."""
        return _list_values(spec_of(self.new)) - _list_values(spec_of(self.old)) <= _list_values(spec)


class Declaration(NamedTuple):
    """The inputs of the merge that belong to one node."""

    #: The domains from the root down to the node's own.
    path: tuple[str, ...]
    tags: Collection[str]
    override: Spec

    @classmethod
    def read(cls, state_view: StateView, path: tuple[str, ...], subject: str) -> Declaration:
        """Reads the declaration of a node in the last domain of `path`."""
        spec = NODE_SPEC.read(state_view, path[-1], subject) or node_pb2.NodeSpec()
        return cls(path, spec.tags, spec_of(DESIRED_STATE.read(state_view, path[-1], subject)))

    def is_selected(self, policy: Policy, spec: policy_pb2.PolicySpec | None) -> bool:
        """Returns whether a policy with this spec applies to the node."""
        return spec is not None and policy.owner in self.path and set(spec.tags).issubset(self.tags)

    def rank(self, policy: Policy, spec: policy_pb2.PolicySpec) -> tuple[int, int, int, str]:
        """Returns the precedence of a policy on the node's path. The higher rank wins."""
        depth = self.path.index(policy.owner)
        level = (2, -depth) if spec.enforced else (0, depth)
        return (*level, spec.priority, policy.id)

    def merge(self, policies: Mapping[Policy, policy_pb2.PolicySpec | None]) -> Spec:
        """Merges the policies from the root down, then the override, and then the enforced policies back up."""
        sources = {(1, 0, 0, ""): self.override}
        for policy, spec in policies.items():
            if spec is not None and self.is_selected(policy, spec):
                sources[self.rank(policy, spec)] = spec_of(spec)
        merged: Spec = {}
        for rank in sorted(sources):
            for component, values in sources[rank].items():
                merged.setdefault(component, {}).update(values)
        return merged

    def gets_part_of(self, change: Change, policies: Mapping[Policy, policy_pb2.PolicySpec | None]) -> bool:
        """Returns whether the node would miss a new value of a change, or would not notice that a value is dropped."""
        policy, old, new = change
        if not change.is_contained_in(self.merge({**policies, policy: new}) if self.is_selected(policy, new) else {}):
            return True
        if old is None or not self.is_selected(policy, old):
            return False
        rank = self.rank(policy, old)
        stronger = [
            spec_of(e)
            for p, e in policies.items()
            if p != policy and e and self.is_selected(p, e) and self.rank(p, e) > rank
        ]
        stronger += [] if old.enforced else [self.override]
        dropped = _list_keys(spec_of(old)) - _list_keys(spec_of(new))
        return any(dropped & _list_keys(spec) for spec in stronger)


def _list_values(spec: Spec) -> set[tuple[str, str, int]]:
    return {(name, key, value) for name, values in spec.items() for key, value in values.items()}


def _list_keys(spec: Spec) -> set[tuple[str, str]]:
    return {(name, key) for name, values in spec.items() for key in values}


def find_wave(
    policy: str, waves: Sequence[rollout_pb2.RolloutWave], node: str, tags: Collection[str], *, is_partial: bool
) -> int:
    """Returns the index of the first wave that includes a node. The last wave must include all nodes.

    `is_partial` is whether the node would get only part of the change, which puts it in the last wave.
    """
    if is_partial:
        return len(waves) - 1
    percentile = zlib.crc32(f"{policy}{node}".encode()) % 100
    return next(
        index
        for index, wave in enumerate(waves)
        if wave.node_filter in ("", *(f"tags:{tag}" for tag in tags)) and percentile < (wave.percent or 100)
    )


def find_lead(owner: str, path: Sequence[str], sites: Collection[str]) -> str:
    """Returns the domain whose waves and budget apply in the last domain of `path`, in a rollout of `owner`."""
    return next((domain for domain in reversed(path) if domain == owner or domain in sites), owner)


def list_known_sites(state_view: StateView) -> list[str]:
    """Returns the domains whose link a controller knows to be manual."""
    records = get_authority_table(state_view).records
    return [name for name in records if records[name].sync.mode == authority_pb2.SYNC_MODE_MANUAL]


def format_window(start_ms: int) -> str:
    """Returns a daily maintenance window that opens at `start_ms`, which must be a whole minute."""
    minutes = ((start_ms // MINUTE_MS + offset) % DAY_MINUTES for offset in (0, WINDOW_MINUTES))
    return "-".join(f"{minute // 60:02}:{minute % 60:02}" for minute in minutes)


def is_restricted(state_view: StateView, path: Sequence[str], subject: str, now_ms: int) -> bool:
    """Returns whether a freeze or a closed window applies to a node in the last domain of `path`."""
    domains = [DOMAIN_SPEC.read(state_view, domain, f"domains/{domain}") or domain_pb2.DomainSpec() for domain in path]
    override = DESIRED_STATE.read(state_view, path[-1], subject) or node_pb2.DesiredState()
    windows = [override.constraints, *(domain.constraints for domain in domains)]
    start_minutes = (
        60 * int(window[:2]) + int(window[3:5]) for domain_spec in windows if (window := domain_spec.maintenance_window)
    )
    return any((now_ms // MINUTE_MS - start) % DAY_MINUTES >= WINDOW_MINUTES for start in start_minutes) or any(
        freeze.start_time.ToMilliseconds() <= now_ms < freeze.end_time.ToMilliseconds()
        for domain in domains
        for freeze in domain.freezes
    )


def find_service_stop(state_view: StateView, domain: str, subject: str) -> str:
    """Returns "quarantine" or "maintenance" if users have taken a node out of service, or else an empty string."""
    lifecycle = LIFECYCLE.read(state_view, domain, subject) or lifecycle_pb2.LifecycleState()
    if lifecycle.phase == lifecycle_pb2.LIFECYCLE_PHASE_QUARANTINED:
        return "quarantine"
    return "maintenance" if lifecycle.state.startswith("MAINTENANCE") else ""


def is_stopped(state_view: StateView, path: Sequence[str], policy: Policy, revision: str) -> bool:
    """Returns whether a domain on a node's path has paused or aborted a revision, and no user has resumed it."""
    rollout, domains = RolloutId(*policy, revision), path[path.index(policy.owner) :] if policy.owner in path else ()
    keys = [rollout.key_in(domain) for domain in domains]
    keys += [Key(domain, rollout.local_subject, ROLLOUT_DECISION_LOG) for domain in domains[1:]]
    logs = [write.body() for key in keys for write in state_view.siblings(key)]
    resumed_ids = {stop_id for log in logs for stop_id in log.resumed_stops}
    return any(stop.id not in resumed_ids and stop.revision in ("", revision) for log in logs for stop in log.stops)


def values_of(version: str, configuration: Struct, updater: str) -> Values:
    """Converts a component's version, configuration and updater."""
    if updater == "removed":
        return {VERSION: REMOVED}
    values = {key: int(value.number_value) for key, value in sorted(configuration.fields.items())}
    return values | ({VERSION: int(float(version))} if version else {})


def spec_of(source: policy_pb2.PolicySpec | node_pb2.DesiredState | None) -> Spec:
    """Returns the values that a policy or an override declares."""
    components = sorted(source.components.items()) if source else []
    return {
        name: values_of(component.target_version, component.configuration, component.updater)
        for name, component in components
    }


def component_spec(name: str, values: Values) -> node_pb2.ComponentSpec:
    """Converts a component's values to the API's message."""
    if values.get(VERSION) == REMOVED:
        return node_pb2.ComponentSpec(updater="removed")
    return node_pb2.ComponentSpec(
        updater=UPDATER if name == APPLICATION else "",
        target_version=f"{values[VERSION]}.0" if VERSION in values else "",
        configuration={key: value for key, value in values.items() if key != VERSION} or None,
    )


def crosses_irreversible_reason(running: Values, wanted: Values) -> bool:
    """Returns whether an update would be a downgrade across the irreversible version."""
    return wanted.get(VERSION, IRREVERSIBLE_REASON) < IRREVERSIBLE_REASON <= running[VERSION]
