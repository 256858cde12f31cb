"""Computes a node's spec from its pinned revisions, and the effect of changing a pin.

Invariant: a node's assigned spec is the merge of its override and the pinned revisions that its recorded tags select,
and every step tests one spec from start to end.

1. Only the controller that manages the node's rollouts changes its pins and its recorded tags. The controller that
   creates or moves the node writes the first assignment in the domain (`membership.py`).
2. A soak is never replaced. Further changes to the component wait for the result, and a change that interrupts the soak
   rolls it back first. The rollback target has therefore always finished its own soak (`soaks.py`).
3. A failure belongs to a spec. Once the failed component runs its assigned spec, the components that rolled back with
   it need a new step (`AssignedNode.awaits_retry`).
4. A success is evidence only if the node ran the whole change. A node that would get only a part is in the last wave
   (`partial_changes.py`).

For example, a policy for the tag `voice` moves sip and its exporter from 1.0 to 2.0:

    event                                         rule  result
    The root removes the tag during a partition,  1     The node keeps its pins. Until the partition ends, the root
    and later loses the conflict.                       shows drift, because the desired state uses the current tags.

    The policy changes to sip 3.0 during the      2     Both components roll back to 1.0, and only then does the node
    soak, and then the exporter crashes.                start on the new revision.

    sip 2.0 fails, and both roll back. An         3     The exporter gets 2.0 in a new step, which takes a slot and
    override then installs sip 2.1.                     obeys pauses.

    An override keeps the canary on sip 1.0.      4     The node moves to the last wave, and another node must test
                                                        sip 2.0.

A node without a pin for a policy is assigned the policy's baseline: its latest unstaged revision, if any. A pin that is
older than the baseline is ignored. Unstaged policies therefore need no per-node writes.

These rules are specific to Souverix.
"""

from collections.abc import Iterable, Mapping
from functools import cache, cached_property, partial

from controller.fleet.assignment.backlog_holds import (
    HeldEdit,
    find_rollback_holds,
    find_rollout_holds,
    holds_node,
    is_node_held,
    iter_held_edits,
)
from controller.fleet.assignment.evidence import is_down
from controller.fleet.assignment.guard import OVERRIDE, RenderedSpec, render, why_version_unverified
from controller.fleet.assignment.partial_changes import Change, find_hiding_source, find_untested_change
from controller.fleet.assignment.record import (
    EXCLUSION_PREFIX,
    ON_TRACK,
    Step,
    find_step,
    has_revoked_writer,
    is_in_transit,
    list_named_revisions,
    owner_domain,
    precedes_local_retry,
    read_assignment,
    read_recorded_tags,
)
from controller.fleet.assignment.redundancy_groups import GroupRule, find_group_rule
from controller.fleet.assignment.report import LatestReport, compute_spec_digest, read_latest_report, was_interrupted
from controller.fleet.assignment.restore_holds import UnexplainedComponent, find_unexplained_components
from controller.fleet.assignment.rules import id_or_empty
from controller.fleet.assignment.states import BROKEN_PHASES, UNAVAILABLE, UNSUCCESSFUL_PHASES, StepPhase
from controller.fleet.desired.change_rules import ConstraintLevel, get_inherited_constraints
from controller.fleet.desired.effective import (
    EffectiveState,
    NodeDeclaration,
    PolicyAtRevision,
    get_declared_versions,
    get_policies_at_revisions,
    list_declared_fields,
    read_node_declaration,
)
from controller.fleet.desired.software import describe_exposed_purge
from controller.fleet.desired.sources import find_winning_contributions
from controller.fleet.documents import get_value
from controller.fleet.domain_rules import effective_drift_correction, path_to
from controller.fleet.drift_waivers import CONFIGURATION_FIELD, UPDATER_FIELD, VERSION_FIELD
from controller.fleet.invalid_merges import find_invalid_components
from controller.fleet.revisions.brakes import Brake, read_brake
from controller.fleet.revisions.branches import find_missing_parent
from controller.fleet.revisions.decisions import RolloutId, parse_generation
from controller.fleet.revisions.history import histories_on_path, read_revision
from controller.fleet.revisions.revision import Revision
from controller.fleet.rollouts.domain_rollouts import DomainRollout
from controller.fleet.rollouts.exceptions import get_exception_end_times
from controller.fleet.rollouts.jobs import read_job
from controller.fleet.rollouts.preconditions import explain_release_wait
from controller.fleet.skew.builds import is_lagging, read_build
from controller.fleet.skew.removed_features import explain_named_policy
from controller.fleet.state_view import StateView, committed_state, get_authority_table
from controller.fleet.supply.applications import find_application_blocker
from controller.fleet.supply.installed import ContentMatch, compare_content, to_installed_component
from controller.fleet.supply.policy_evaluator import SupplyPolicyEvaluator
from federation.events.aspects import DESIRED_STATE, POLICY
from federation.events.identifiers import Key
from federation.events.incarnations import get_start_time_ms
from federation.state.backlog_holds import BacklogHold, BacklogHolds
from federation.state.state import FederationState
from souverix.internal.v1.assignment_pb2 import StepComponent, TagSet
from souverix.v1.domain_pb2 import DRIFT_CORRECTION_CORRECT
from souverix.v1.node_pb2 import ComponentSpec

#: The first feature level at which a controller starts steps for queued components.
QUEUE_LEVEL = 2

AWAITS_PINS = "the node's tags have changed, and the controller that manages its rollouts has not reassigned it yet"


class Assignments:
    """Reads the assignments of one domain's nodes.

    An instance caches data that is shared between nodes. Create a new instance when a policy, artifact or domain
    changes.
    """

    def __init__(self, state_view: StateView, domain: str, supply_policy: SupplyPolicyEvaluator | None = None) -> None:
        self.state_view, self.domain = state_view, domain
        self.supply_policy = supply_policy or SupplyPolicyEvaluator(state_view, 0)
        #: The policies on the domain's path by resource name, from the root down, including deleted ones.
        self.histories = {history.name: history for history in histories_on_path(state_view, domain)}
        #: The policies whose revision can differ between nodes.
        self.staged = {name: history for name, history in self.histories.items() if history.is_staged}
        self._policies: dict[frozenset[tuple[str, str]], list[PolicyAtRevision]] = {}
        self._merge_cache: dict[tuple[tuple[str, str, str], ...], EffectiveState] = {}
        self._changes: dict[str, Change] = {}
        self._held_edits: tuple[BacklogHolds, list[HeldEdit]] = (), []
        #: Returns why the releases of a revision keep it from starting in the domain, or an empty string.
        self.explain_release_wait = cache(partial(explain_release_wait, state_view, domain=domain))

    @cached_property
    def constraint_levels(self) -> list[ConstraintLevel]:
        """The freezes and constraints that the domain's nodes inherit. The list must not be modified."""
        return get_inherited_constraints(self.state_view, self.domain)

    @cached_property
    def corrects_drift(self) -> bool:
        """Whether the domain's nodes repair their drift without a command."""
        return effective_drift_correction(self.state_view, self.domain) == DRIFT_CORRECTION_CORRECT

    @cached_property
    def group_rule(self) -> GroupRule | None:
        """The rule that groups the domain's nodes, or None."""
        return find_group_rule(self.state_view, self.domain)

    @cached_property
    def exception_end_times_ms(self) -> dict[str, int]:
        """See `get_exception_end_times`."""
        return get_exception_end_times(self.state_view, self.domain)

    @cached_property
    def paused_baselines(self) -> dict[str, Revision]:
        """The unstaged revisions that are assigned to nodes without a pin but paused, by policy."""
        baselines = ((name, history.baseline) for name, history in self.histories.items())
        return {name: baseline for name, baseline in baselines if baseline and baseline.decisions.is_paused}

    @cached_property
    def brakes(self) -> dict[str, Brake]:
        """The brake of each policy that has a baseline, engaged or not."""
        brakes = ((name, read_brake(self.state_view, history)) for name, history in self.histories.items())
        return {name: brake for name, brake in brakes if brake}

    @cached_property
    def engaged_brakes(self) -> dict[str, Brake]:
        """Those of `brakes` that are engaged."""
        return {name: brake for name, brake in self.brakes.items() if brake.engaged_ms is not None}

    def is_queue_served(self) -> bool:
        """Returns whether the domain's master-of-record runs a release that starts steps for queued components."""
        tree = get_authority_table(self.state_view)
        master = record.master_of_record if (record := tree.get_record(self.domain)) else ""
        if master == committed_state(self.state_view).controller:
            return True
        return not is_lagging(read_build(self.state_view, tree.find_domain_served_by(master) or ""), QUEUE_LEVEL)

    def list_excepted_policies(self, now_ms: int) -> list[str]:
        """Returns the unstaged policies that have an exception which has not expired."""
        return [
            name
            for name, end_ms in sorted(self.exception_end_times_ms.items())
            if now_ms < end_ms and name in self.histories and name not in self.staged
        ]

    @cached_property
    def invalid_components(self) -> dict[str, dict[str, str]]:
        """For each policy whose merged value is invalid, the components that this holds, with the reason."""
        return {
            name: reasons
            for name, history in self.histories.items()
            if history.exists
            and (reasons := find_invalid_components(self.state_view, Key(history.owner, history.subject, POLICY), name))
        }

    def read_node(self, subject: str) -> AssignedNode:
        """Reads the assignment of a node ("nodes/{id}")."""
        return AssignedNode(self, subject)

    def revision(self, policy: str, revision_id: str) -> Revision | None:
        """Returns a revision of a policy, or None if the ID is empty or unknown."""
        history = self.histories.get(policy)
        return read_revision(self.state_view, history, revision_id) if history and revision_id else None

    def get_untested_change(self, policy: str) -> Change:
        """Returns the change that a policy's rollout has yet to test."""
        if policy not in self._changes:
            self._changes[policy] = find_untested_change(self.histories[policy])
        return self._changes[policy]

    def get_held_edits(self) -> list[HeldEdit]:
        """Returns the revisions that an incomplete backlog has brought, and that nodes could get without a step."""
        if (holds := committed_state(self.state_view).backlog_holds) is not self._held_edits[0]:
            histories = self.histories.values() if holds else ()
            self._held_edits = holds, [edit for item in histories for edit in iter_held_edits(self.state_view, item)]
        return self._held_edits[1]

    def find_step_holds(self, source: str, *, is_rollback: bool) -> set[BacklogHold]:
        """Returns the backlog holds that keep a policy or job from starting steps, or from starting rollbacks."""
        history = self.histories.get(source)
        if history and is_rollback:
            return find_rollback_holds(history, self.get_held_edits())
        job = None if history else read_job(self.state_view, source, self.domain)
        revisions = [revision.rollout for revision in history.revisions] if history else [job.rollout] if job else []
        _, owner, subject = source.split("/", 2)
        return find_rollout_holds(self.state_view, DomainRollout(self.domain, owner, subject), revisions)

    def is_awaiting_replication(self, policy: str, revision_id: str, time_ms: int | None) -> bool:
        """Returns whether this controller is still waiting for a policy revision to be replicated.

        A lost revision never arrives. The wait therefore also ends if a revocation has voided the revision, or if the
        policy has a revision that cannot precede it, given its number and its logical time `time_ms`. The wait for a
        merge revision that lacks a parent is the wait for that parent.
        """
        if self.revision(policy, revision_id) is not None:
            return False
        rollout = RolloutId(owner_domain(policy), policy.rpartition("/")[2], revision_id)
        rollout = find_missing_parent(self.state_view, rollout) or rollout
        if _is_voided(committed_state(self.state_view), rollout, time_ms):
            return False
        history = self.histories.get(policy)
        if history is not None and revision_id in history.orphan_ids:
            return False
        if history is None or history.latest is None:
            return owner_domain(policy) in path_to(self.state_view, self.domain)
        if time_ms is not None and history.latest.record.logical_time_ms > time_ms:
            return False
        return history.latest.generation < parse_generation(rollout.revision)

    def merge(self, node: NodeDeclaration, pins: Mapping[str, str]) -> EffectiveState:
        """Merges a node's override with the revisions in `pins`, and with the current revision of other policies.

        The result is shared between nodes and must not be modified.
        """
        if (pins_key := frozenset(pins.items())) not in self._policies:
            self._policies[pins_key] = get_policies_at_revisions(
                (history, self.revision(name, pins[name]) if name in pins else history.current)
                for name, history in self.histories.items()
            )
        policies = node.select(self._policies[pins_key])
        if node.override.ByteSize():
            return node.merge(policies)
        key = tuple((policy.domain, policy.policy, policy.revision) for policy in policies)
        if key not in self._merge_cache:
            self._merge_cache[key] = node.merge(policies)
        return self._merge_cache[key]


class AssignedNode:
    """One node's assignment. Policies are identified by resource name, and revisions by ID (empty for none)."""

    def __init__(self, assignments: Assignments, subject: str) -> None:
        self.assignments, self.subject = assignments, subject
        self.state_view, self.domain = assignments.state_view, assignments.domain
        #: A copy of the stored assignment, which the caller may modify and write.
        self.record = read_assignment(self.state_view, self.domain, subject)
        self._merge_cache: dict[tuple[str, ...], EffectiveState] = {}
        #: Caches the assigned revision of each staged policy, keyed by the serialized `record`.
        self._pins: dict[bytes, dict[str, str]] = {}

    @cached_property
    def current_declaration(self) -> NodeDeclaration:
        """The node's current tags and its override."""
        return read_node_declaration(self.state_view, self.domain, self.subject)

    @cached_property
    def recorded_tags(self) -> frozenset[str]:
        """The tags for which the node's pins were chosen."""
        tags = read_recorded_tags(self.state_view, self.domain, self.subject, self.record)
        return self.current_declaration.tags if tags is None else tags

    @cached_property
    def declaration(self) -> NodeDeclaration:
        """The node's override, and the tags that select the policies of its assigned spec.

        These are the recorded tags, unless the current tags select the same revisions of all staged policies.
        """
        current = self.current_declaration
        if current.tags == self.recorded_tags:
            return current
        recorded = current._replace(tags=self.recorded_tags)
        specs = (
            revision.spec
            for policy, history in self.assignments.staged.items()
            for revision in (*history.revisions, self.assignments.revision(policy, self.pinned_revision(policy)))
            if revision is not None
        )
        return recorded if any(recorded.matches(spec) != current.matches(spec) for spec in specs) else current

    @cached_property
    def report(self) -> LatestReport:
        """The node's latest report."""
        return read_latest_report(self.state_view, self.domain, self.subject)

    @cached_property
    def unexplained_components(self) -> Mapping[str, UnexplainedComponent]:
        """The components that have changed during a loss, ordered by name. Their assigned specs decide what is held."""
        return find_unexplained_components(self.state_view, self.domain, self.subject, self.report.actual)

    @cached_property
    def invalid_override_components(self) -> Mapping[str, str]:
        """The components that are held because the merged value of the node's override is invalid, with the reason."""
        return find_invalid_components(self.state_view, Key(self.domain, self.subject, DESIRED_STATE), OVERRIDE)

    def find_invalid_components(self, effective: EffectiveState) -> Mapping[str, str]:
        """Returns the components that an invalid merge of the override, or of a policy in `effective`, holds."""
        reasons = self.invalid_override_components
        for policy in effective.policies if self.assignments.invalid_components else ():
            reasons = {**self.assignments.invalid_components.get(policy.name, {}), **reasons}
        return reasons

    # Tags.

    @property
    def awaits_pins(self) -> bool:
        """Whether a retag affects a staged policy, and the pins for the new tags have not been chosen yet."""
        return self.declaration is not self.current_declaration

    @property
    def has_tags_to_record(self) -> bool:
        """Whether the node was retagged, and this controller has all the data that it needs to choose the pins."""
        return self.recorded_tags != self.current_declaration.tags and not self._describe_replication_wait()

    def record_current_tags(self) -> None:
        """Stores the node's current tags in `record`. The caller must then choose the pins for them."""
        self.declaration, self.recorded_tags = self.current_declaration, self.current_declaration.tags
        self.record.tags.CopyFrom(TagSet(values=sorted(self.recorded_tags)))
        self._merge_cache.clear()

    # Pins.

    def pinned_revision(self, policy: str) -> str:
        """Returns the ID of the policy revision that is assigned to the node."""
        history = self.assignments.histories[policy]
        pin, baseline = self.record.pins.get(policy, ""), history.baseline
        if not (pin and history.is_staged):
            return id_or_empty(baseline)
        if pin.startswith(EXCLUSION_PREFIX):
            is_excluded = pin == EXCLUSION_PREFIX + id_or_empty(baseline)
            return "" if is_excluded else id_or_empty(baseline)
        revision = self.assignments.revision(policy, pin)
        return baseline.id if baseline and revision and history.is_older(revision, baseline) else pin

    def pin(self, policy: str, revision: str) -> None:
        """Pins a policy revision in `record`, or clears the pin if the policy's baseline revision is equivalent."""
        baseline = id_or_empty(self.assignments.histories[policy].baseline)
        if self._is_equivalent(policy, revision, baseline):
            self.record.pins.pop(policy, None)
        else:
            self.record.pins[policy] = revision
        self.update_revision_times()

    def unpin(self, policy: str) -> None:
        """Leaves the node without any revision of a staged policy in `record`, not even the policy's baseline."""
        baseline = id_or_empty(self.assignments.histories[policy].baseline)
        self.record.pins.pop(policy, None)
        if self.is_selected_by(policy, baseline):
            self.record.pins[policy] = EXCLUSION_PREFIX + baseline
        self.update_revision_times()

    def update_revision_times(self) -> None:
        """Stores the logical times of exactly the revisions that `record` names, in case one of them gets lost."""
        times_ms, named = self.record.revision_times_ms, list_named_revisions(self.record)
        for revision_id in times_ms.keys() - {revision_id for _, revision_id in named}:
            del times_ms[revision_id]
        for policy, revision_id in named:
            if revision_id not in times_ms and (revision := self.assignments.revision(policy, revision_id)):
                times_ms[revision_id] = revision.record.logical_time_ms

    def is_selected_by(self, policy: str, revision: str) -> bool:
        """Returns whether a revision selects the node. Returns True for an unknown revision."""
        stored_revision = self.assignments.revision(policy, revision)
        if stored_revision is None:
            return bool(revision)
        return self.declaration.matches(stored_revision.spec) and not stored_revision.is_deletion

    def is_at_revision(self, policy: str, revision: str) -> bool:
        """Returns whether the node is at `revision` or an equivalent revision (see `_is_equivalent`)."""
        return self._is_equivalent(policy, revision, self.pinned_revision(policy))

    def holds_target(self, policy: str) -> bool:
        """Returns whether the rollout of a policy has nothing to assign to the node."""
        history = self.assignments.histories[policy]
        if self.is_at_revision(policy, target := id_or_empty(history.target)):
            is_retry_due = self.awaits_retry(policy) and self.pinned_revision(policy) == target
            return not (is_retry_due or self.find_queued_components(policy))
        return self._is_ahead_of_target(policy)

    def _is_ahead_of_target(self, policy: str) -> bool:
        pinned_revision = self.assignments.revision(policy, self.pinned_revision(policy))
        return pinned_revision is not None and self.assignments.histories[policy].is_ahead_of_target(pinned_revision)

    def has_slot(self, policy: str) -> bool:
        """Returns whether the node counts against a policy's disruption budget."""
        return (find_step(self.record, policy) or Step()).state in UNAVAILABLE

    def find_queued_components(self, policy: str) -> set[str]:
        """Returns the components whose assigned spec waits only for a step of a policy (`queueing.py`)."""
        names = [name for name, source in self.record.queued_components.items() if source == policy]
        history = self.assignments.staged.get(policy) if names and self.assignments.is_queue_served() else None
        if history is None or history.target is None or history.is_fully_deleted or self._is_ahead_of_target(policy):
            return set()  # No step is coming.
        overrides = self.declaration.override.components
        return {
            expected.name
            for expected in self.expected_components(self.rendered, names)
            if not (self.is_running(expected) or is_down(self.report, expected.name))
            and not overrides.get(expected.name, ComponentSpec()).target_version
        }

    def is_leaving(self, policy: str) -> bool:
        """Returns whether a policy no longer selects the node, which waits for the step that takes it out."""
        if not self.find_queued_components(policy):
            return False
        revisions = (self.pinned_revision(policy), id_or_empty(self.assignments.histories[policy].target))
        return not any(self.is_selected_by(policy, revision) for revision in revisions)

    def awaits_retry(self, policy: str) -> bool:
        """Returns whether the node's last step of a policy has failed, and needs a new step without a new revision.

        That is the case after a local retry, and once the cause of the failure is gone.
        """
        step = find_step(self.record, policy)
        if step is None or step.state in ON_TRACK:
            return False
        return bool(self._find_stranded_components(step)) or (
            (step.state in UNSUCCESSFUL_PHASES or step.state in BROKEN_PHASES)
            and precedes_local_retry(step, self.assignments.histories[policy].local_retries)
        )

    def _find_stranded_components(self, step: Step) -> set[str]:
        """Returns the components that rolled back with a step's failed component, if that one has since been fixed.

        A failure belongs to a spec. For example, if sip 2.0 fails and takes exporter 2.0 with it, and an override then
        installs sip 2.1, nothing is known against exporter 2.0. The agent never retries, so it needs a new step.
        """
        names = [component.name for component in step.components]
        if step.state in UNAVAILABLE or len(names) < 2 or not self.rendered.guarded.keys().isdisjoint(names):
            return set()
        outdated = [state for state in self.expected_components(self.rendered, names) if not self.is_running(state)]
        withheld = {component.name: component for component in step.components if self.is_withheld(component)}
        attempted = (withheld.get(state.name, state) for state in outdated)
        stranded = {state.name for state in outdated}
        updated = [name for name in names if name not in stranded]
        is_fixed = bool(updated) and not any(is_down(self.report, name) for name in updated)
        return stranded if is_fixed and all(map(self.report.has_failed_with_another, attempted)) else set()

    def is_withheld(self, component: StepComponent) -> bool:
        """Returns whether the assigned spec of a failed step's component is an edit that waited for the step's soak."""
        digest = component.withheld_spec_digest
        spec = self.effective.desired.components.get(component.name) if digest else None
        return spec is not None and compute_spec_digest(spec) == digest

    def list_policy_components(self, policy: str) -> set[str]:
        """Returns the components that a policy can change on the node.

        Earlier revisions count, because withdrawing a value also changes the node.
        """
        return {
            component
            for revision in self.assignments.histories[policy].revisions
            if revision.is_approved and self.is_selected_by(policy, revision.id)
            for component in revision.spec.components
        }

    def outdated_policies(self) -> list[str]:
        """Returns the policies whose current revision is not yet assigned to the node."""
        staged_histories = self.assignments.staged
        return [
            name
            for name, history in staged_histories.items()
            if not self.is_at_revision(name, id_or_empty(history.current))
        ]

    def _is_equivalent(self, policy: str, first: str, second: str) -> bool:
        """Returns whether two revisions are equivalent for the node: they are the same, or neither selects it."""
        return first == second or not any(self.is_selected_by(policy, revision) for revision in (first, second))

    # The spec.

    @property
    def desired(self) -> EffectiveState:
        """The node's desired state: the current revisions that its current tags select, merged with its override."""
        revisions = {name: id_or_empty(history.current) for name, history in self.assignments.staged.items()}
        if self.awaits_pins:
            return self.assignments.merge(self.current_declaration, revisions)
        return self._merge(revisions)

    @property
    def effective(self) -> EffectiveState:
        """The node's assigned state: the pinned revision of each policy, merged with the node's override."""
        return self._merge({})

    @property
    def rendered(self) -> RenderedSpec:
        """The spec to deliver to the node, without the components that fail a safety check."""
        return self.render(self.effective)

    def effective_with(self, policy: str, revision: str) -> EffectiveState:
        """Returns the assigned state that the node would have with another revision of one policy."""
        return self._merge({policy: revision})

    def merge_with(self, revisions: Mapping[str, str], declaration: NodeDeclaration | None = None) -> EffectiveState:
        """Like `effective_with`, but for any policies, staged or not, and optionally with another override."""
        pins = {name: self.pinned_revision(name) for name in self.assignments.staged}
        return self.assignments.merge(declaration or self.declaration, {**pins, **revisions})

    def render_with(self, policy: str, revision: str) -> RenderedSpec:
        """Returns the spec that the node would have with another revision of one policy."""
        return self.render(self.effective_with(policy, revision))

    @property
    def blocker(self) -> str:
        """The reason why this controller cannot compute the node's spec, or an empty string if it can."""
        for policy in self.assignments.staged:
            if self._is_pin_missing(policy):
                return _build_missing_revision_message(policy, self.pinned_revision(policy))
        return self._describe_wait()

    def find_backlog_held_components(self) -> set[str]:
        """Returns the components whose assigned spec an incomplete backlog may have changed (`backlog_holds.py`).

        The result can change without a write to the node or its policies, so the read model must not store it.
        """
        view, domain, subject = self.state_view, self.domain, self.subject
        if not committed_state(view).backlog_holds:
            return set()
        if is_node_held(view, domain, subject):
            return set(self.effective.desired.components)
        return {name for edit in self.assignments.get_held_edits() for name in self.list_held_components(edit)}

    def list_held_components(self, edit: HeldEdit) -> set[str]:
        """Returns the components that a held revision may have changed on the node, unless its hold is lifted."""
        names = edit.list_components(self.declaration)
        is_assigned = names and edit.pin in ("", self.pinned_revision(edit.policy))
        if not (is_assigned and holds_node(self.state_view, self.domain, self.subject, edit.holds)):
            return set()
        return names.intersection(self.effective.desired.components)

    def is_step_held(self, step: Step) -> bool:
        """Returns whether an incomplete backlog holds a component of a step, whose components change together."""
        return not self.find_backlog_held_components().isdisjoint(component.name for component in step.components)

    def describe_held_changes(self) -> str:
        """Describes what lifting the node's restore hold would change. The result is empty if nothing is held."""
        specs = self.effective.desired.components
        return " and ".join(
            component.describe_change(specs.get(name))
            for name, component in self.unexplained_components.items()
            if component.is_held(specs.get(name))
        )

    def find_lost_pin(self) -> tuple[str, str] | None:
        """Returns a policy and a superseded revision that explains a held component, and changes no other one.

        For example, the backup pins version 1.0, the node runs 3.0, and the policy has moved on to 4.0. The rollout
        offers only 4.0, which a held component may not take. With the revision of 3.0 pinned, it can go on in waves.
        """
        if not (self.unexplained_components and self.rendered.held) or self.blocker:
            return None
        for policy, history in self.assignments.staged.items():
            if (target := history.target) is None:
                continue
            pinned = self.assignments.revision(policy, self.pinned_revision(policy))
            for revision in history.revisions:
                is_between = history.is_older(revision, target) and (not pinned or history.is_older(pinned, revision))
                is_usable = revision.is_staged and revision.is_approved and not revision.is_aborted
                if is_between and is_usable and self._ends_hold_without_change(policy, revision.id):
                    return policy, revision.id
        return None

    def _ends_hold_without_change(self, policy: str, revision: str) -> bool:
        old_specs, new_specs = (state.desired.components for state in (self.effective, self._merge({policy: revision})))
        names = {name for name in (*old_specs, *new_specs) if old_specs.get(name) != new_specs.get(name)}
        return (
            not names.isdisjoint(self.rendered.held)
            and names.isdisjoint(self.render_with(policy, revision).held)
            and all(self.runs_spec(name, new_specs.get(name)) for name in names)
        )

    def _is_pin_missing(self, policy: str) -> bool:
        pin = self.pinned_revision(policy)
        return bool(pin) and self.assignments.revision(policy, pin) is None

    def unapplied_components(self) -> set[str]:
        """Returns the components whose assigned spec the node has not reported as applied.

        A component that drifts after it has reached its spec is not included. One that has left its spec because a soak
        was interrupted is, since all components of a soak roll back, whichever of them the interruption is for.
        """
        return {
            name
            for name, spec in self.effective.desired.components.items()
            if (state := self.report.get_component_state(name)).applied_spec_digest != compute_spec_digest(spec)
            or (was_interrupted(state) and not self.runs_spec(name, spec))
        }

    def releases(self) -> set[tuple[str, str]]:
        """Returns the component and version of each release in the current and previous assignments."""
        steps = (step for step in self.record.steps if step.source in self.assignments.staged)
        previous_states = (self._merge({step.source: step.previous_revision}) for step in steps)
        return {
            (field.component, version)
            for state in (self.effective, *previous_states)
            for field, version in get_declared_versions(state.desired).items()
        }

    def _merge(self, revision_overrides: Mapping[str, str]) -> EffectiveState:
        """Merges the node's pinned revisions, using `revision_overrides` for the policies that it lists."""
        staged_histories = self.assignments.staged
        if (record_bytes := self.record.SerializeToString()) not in self._pins:
            self._pins[record_bytes] = {name: self.pinned_revision(name) for name in staged_histories}
        pins = {name: revision_overrides.get(name, pin) for name, pin in self._pins[record_bytes].items()}
        if (key := tuple(pins.values())) not in self._merge_cache:
            self._merge_cache[key] = self.assignments.merge(self.declaration, pins)
        return self._merge_cache[key]

    def render(self, effective: EffectiveState) -> RenderedSpec:
        """Returns the spec that the node would have with a merged state."""
        supply_policy = self.assignments.supply_policy
        rendered = render(effective, self.report.actual, supply_policy, self.domain, self.unexplained_components)
        return rendered.withhold(self.find_invalid_components(effective))

    def _describe_wait(self) -> str:
        """Describes why the node's assignment is not up to date yet, or returns an empty string."""
        wait = self._describe_replication_wait() or (AWAITS_PINS if self.awaits_pins else "")
        return wait or explain_named_policy(self.current_declaration.override)

    def _describe_replication_wait(self) -> str:
        """Describes the data that has yet to be replicated for this node, or returns an empty string."""
        record = self.record
        if is_in_transit(self.state_view, self.domain, self.subject, record):
            return "the node has moved, and its assignment has not been replicated yet"
        for policy, revision_id in list_named_revisions(self.record):
            time_ms = record.revision_times_ms.get(revision_id)
            if self.assignments.is_awaiting_replication(policy, revision_id, time_ms):
                if has_revoked_writer(self.state_view, self.domain, self.subject, record):
                    break  # An invented revision never arrives.
                return _build_missing_revision_message(policy, revision_id)
        return ""

    # Steps.

    def expected_components(self, rendered_spec: RenderedSpec, names: Iterable[str]) -> list[StepComponent]:
        """Returns the expected state of the named components in a spec, omitting components that the node
        cannot apply.
        """
        specs = rendered_spec.components
        expected_states = (self.report.expected_state(name, specs[name]) for name in names if name in specs)
        return [component for component in expected_states if component is not None]

    def is_running(self, expected: StepComponent) -> bool:
        """Returns whether a component's reported state matches `expected`, including the release's content digest."""
        if not self.report.matches_all([expected]):
            return False
        installed = to_installed_component(self.report.get_component_state(expected.name))
        if not (expected.version and installed.digest):
            return True
        content = compare_content(self.assignments.supply_policy, self.domain, installed)
        return content.match is not ContentMatch.OTHER

    def differing_components(self, policy: str, revision: str) -> set[str]:
        """Returns the components that would be delivered with a different spec under another revision."""
        old_specs, new_specs = self.rendered.components, self.render_with(policy, revision).components
        return {name for name, spec in new_specs.items() if old_specs.get(name) != spec}

    def find_components_to_update(
        self, policy: str, revision: str, in_flight: Iterable[str] = ()
    ) -> list[StepComponent]:
        """Returns the components that must be updated to move the node to `revision`.

        A component whose reported state already matches is skipped, unless the report is unreliable because the
        component is broken or is being updated. `in_flight` lists the components that are being updated.
        """
        names = self.differing_components(policy, revision) | self._find_components_to_retry(policy, revision)
        names |= self.find_queued_components(policy)
        if not names:
            return []
        unreliable_names = set(in_flight)
        names |= unreliable_names
        last_step = find_step(self.record, policy)
        if last_step is not None and last_step.state not in ON_TRACK:
            # A step's components roll back together, so a fix for one component must redeliver the others.
            names.update(component.name for component in last_step.components)
        for step in self.record.steps:
            if step.state in BROKEN_PHASES:
                step_names = {component.name for component in step.components}
                unreliable_names |= step_names
                # If this revision changes every component that is down after a failed step, redeliver all of that
                # step's components.
                down_names = {name for name in step_names if is_down(self.report, name)}
                if down_names and down_names <= self.differing_components(policy, revision):
                    names |= step_names
        expected_states = self.expected_components(self.render_with(policy, revision), sorted(names))
        return [
            component
            for component in expected_states
            if component.name in unreliable_names or not self.is_running(component)
        ]

    def explain_partial_change(self, policy: str) -> str:
        """Returns why the node would get only part of a rollout's untested change, or an empty string."""
        base, new_values, dropped_values = change = self.assignments.get_untested_change(policy)
        target, source = id_or_empty(self.assignments.histories[policy].target), ""
        if new_values:
            if not self.is_selected_by(policy, target):
                return "the revision does not select the node"
            target_state = self.effective_with(policy, target)
            source = find_hiding_source(target_state, policy, new_values)
            if not source and (name := self.find_missing_component(target_state, change.components)):
                return f"the node does not have the component {name}"
        if dropped_values and not source and self.is_selected_by(policy, base):
            source = find_hiding_source(self.effective_with(policy, base), policy, dropped_values, are_dropped=True)
        return source and f"{OVERRIDE if source == self.subject else source} hides part of the change"

    def find_missing_component(self, state: EffectiveState, names: Iterable[str]) -> str:
        """Returns the first of the named components whose spec in `state` the node cannot apply, or an empty string."""
        report, specs = self.report, state.desired.components
        missing_names = (name for name in names if name in specs and report.is_missing(name))
        return min((name for name in missing_names if report.expected_state(name, specs[name]) is None), default="")

    def is_partial_update(self, policy: str, revision: str, updated: Iterable[StepComponent]) -> bool:
        """Returns whether a step that updates some components would leave part of a rollout's change untested.

        Besides other sources, the cause can be a component that the guard withholds, or one outside the step that is
        down or has missed an earlier change.
        """
        if revision != id_or_empty(self.assignments.histories[policy].target):
            return False
        if self.explain_partial_change(policy):
            return True
        names = self.assignments.get_untested_change(policy).components - {component.name for component in updated}
        if not names:
            return False
        rendered = self.render_with(policy, revision)
        if any(name in rendered.guarded or is_down(self.report, name) for name in names):
            return True
        return not all(map(self.is_running, self.expected_components(rendered, names)))

    def explain_blocked_update(self, policy: str, revision: str) -> str:
        """Returns the reason why the node cannot be updated to `revision`, or an empty string if it can."""
        return (
            self.explain_unknown_spec(policy)
            or self.explain_held_update(policy, revision)
            or self.explain_unsafe_update(policy, revision)
        )

    def explain_unknown_spec(self, policy: str) -> str:
        """Like `blocker`, for a step of `policy`, which can replace a missing revision of that policy."""
        return self._describe_wait() if self._is_pin_missing(policy) else self.blocker

    def explain_unsafe_update(self, policy: str, revision: str) -> str:
        """Returns why it is unsafe to pin `revision`, or an empty string."""
        old_state, new_state = self.effective, self._merge({policy: revision})
        for field, contributions in new_state.contributions.items():
            # Pinning a blocked version would release it on all nodes at once when its artifact is verified.
            for source, _, version, _ in contributions if field.name == VERSION_FIELD else ():
                if source == policy and (
                    reason := why_version_unverified(
                        field.component, version, self.assignments.supply_policy, self.domain
                    )
                ):
                    return reason
        for field, contributions in new_state.contributions.items():
            source, _, updater, _ = contributions[-1]
            if (field.name, source) == (UPDATER_FIELD, policy) and (
                reason := find_application_blocker(self.report.actual, field.component, updater)
            ):
                return reason
        return describe_exposed_purge(old_state, new_state, {policy}).replace(self.subject, OVERRIDE)

    def explain_held_update(self, policy: str, revision: str) -> str:
        """Returns why a restore hold keeps the node from `revision`, or an empty string.

        A pin would release the revision without a step when the hold ends. It is allowed only if it leads to what the
        component runs, possibly together with the current revisions of other policies.
        """
        for name, component in self.unexplained_components.items():
            old_spec, new_spec, desired_spec = (
                effective.desired.components.get(name)
                for effective in (self.effective, self._merge({policy: revision}), self.desired)
            )
            is_current = revision == id_or_empty(self.assignments.histories[policy].current)
            is_catching_up = is_current and not component.is_held(desired_spec) and self.runs_spec(name, desired_spec)
            if new_spec != old_spec and component.is_held(new_spec) and not is_catching_up:
                return component.explain_hold(old_spec)
        return ""

    def runs_spec(self, name: str, spec: ComponentSpec | None) -> bool:
        """Returns whether delivering `spec`, which is None if nothing is declared, would leave a component as it is."""
        expected = None if spec is None else self.report.expected_state(name, spec)
        return expected is None or self.is_running(expected)

    def failed_components(self) -> dict[str, str]:
        """Maps each component that is still failing after an update to the policy that caused the failure.

        The value is an empty string if the component had already failed before the update.
        """
        failures: dict[str, str] = {}
        for step in self.record.steps:
            names = [component.name for component in step.components]
            if step.state in BROKEN_PHASES:
                failures |= dict.fromkeys(names, step.source)
            elif step.state == StepPhase.FAILURE_IGNORED.value:
                failures = dict.fromkeys(names, "") | failures
            elif step.state in UNSUCCESSFUL_PHASES:
                expected_states = self.expected_components(self.rendered, names)
                failures |= {
                    component.name: step.source for component in expected_states if not self.is_running(component)
                }
        return failures

    def _find_components_to_retry(self, policy: str, revision: str) -> set[str]:
        """Returns the components to redeliver because the rollout was retried or the node's pinned revision
        was lost.
        """
        history, pinned_id = self.assignments.histories[policy], self.pinned_revision(policy)
        old_revision, new_revision = (
            self.assignments.revision(policy, revision_id) for revision_id in (pinned_id, revision)
        )
        if new_revision is None or not pinned_id or not self.is_selected_by(policy, revision):
            return set()
        is_retried = old_revision is None or any(
            candidate.is_retry
            and history.is_older(old_revision, candidate)
            and not history.is_older(new_revision, candidate)
            for candidate in history.revisions
        )
        if not (is_retried or self.awaits_retry(policy)):
            return set()
        failed_names = {name for name, source in self.failed_components().items() if source == policy}
        failed_names |= self._find_stranded_components(find_step(self.record, policy) or Step())
        # Skip healthy components that take no values from this policy, because updating them would not test it.
        new_state = self._merge({policy: revision})
        affected_names = {
            field.component
            for field, values in new_state.contributions.items()
            if field.component
            and any(
                contribution.source == policy
                for contribution in (values[-1], *find_winning_contributions(values).values())
            )
        }
        # For the same reason, skip components that would be updated to a version from an overriding source.
        declared_versions = get_declared_versions(new_revision.spec)
        overridden_names = {
            field.component
            for field, version in get_declared_versions(new_state.desired).items()
            if field in declared_versions
            and version not in (declared_versions[field], self.report.get_component_state(field.component).version)
        }
        # The same holds for a pending configuration in which another source replaces some of the policy's keys.
        rendered_spec = self.render(new_state)
        merge_result = MergeResult(new_state, rendered_spec.guarded)
        overridden_names.update(
            expected.name
            for expected in self.expected_components(rendered_spec, affected_names)
            if expected.config_hash not in ("", self.report.get_component_state(expected.name).config_hash)
            and merge_result.overriding_source(policy, configuration_of=expected.name)
        )
        return failed_names | (affected_names - overridden_names)


class MergeResult:
    """The merged state for one set of pins, indexed for lookups by policy."""

    def __init__(self, effective: EffectiveState, guarded: Mapping[str, str]) -> None:
        self._effective, self.guarded = effective, guarded
        self._specs = {policy.name: policy.spec for policy in effective.policies}
        self._winners = cache(lambda field, keys: find_winning_contributions(effective.contributions[field], keys))

    def has_other_version(self, policy: str) -> bool:
        """Returns whether the merged state has another version of a component than `policy` declares."""
        merged_specs = self._effective.desired.components
        return any(
            name in merged_specs and spec.target_version not in ("", merged_specs[name].target_version)
            for name, spec in self._specs[policy].components.items()
        )

    def overriding_source(self, policy: str, *, configuration_of: str = "") -> str:
        """Returns the name of a policy or node that overrides a value of `policy`, or an empty string if none does.

        If `configuration_of` names a component, only that component's configuration is considered.
        """
        effective = self._effective
        for field in list_declared_fields(self._specs[policy]) if policy in self._specs else ():
            if not field.component:
                continue
            if configuration_of and (field.component, field.name) != (configuration_of, CONFIGURATION_FIELD):
                continue
            contributions = effective.contributions.get(field, ())
            policy_contribution = next(
                (contribution for contribution in contributions if contribution.source == policy), None
            )
            if policy_contribution is None:  # Another source removes the component, or prevents its removal.
                component_contributions = (
                    values
                    for other_field, values in effective.contributions.items()
                    if other_field.component == field.component
                )
                return next((values[-1].source for values in component_contributions), "")
            merged_value = getattr(field.containing_message(effective.desired), field.name)
            if policy_contribution is contributions[-1] or policy_contribution.value == merged_value:
                continue
            for keys in policy_contribution.get_key_paths():
                if not keys or get_value(merged_value, keys) != get_value(policy_contribution.value, keys):
                    sources: set[str] = {contribution.source for contribution in self._winners(field, keys).values()}
                    if other_sources := sources - {policy}:
                        return min(other_sources)
        return ""


def _build_missing_revision_message(policy: str, revision: str) -> str:
    return (
        f"this controller has not received revision {revision} of {policy}; if the revision was lost "
        "in a restore or a revocation, edit or retry the policy to replace it"
    )


def _is_voided(state: FederationState, revision: RolloutId, time_ms: int | None) -> bool:
    """Returns whether a revocation has voided a missing revision, whose logical time is `time_ms`.

    Downstream controllers may have stored the revision. Upstream, it never arrives if its domain's controller was
    revoked before sending it, although the nodes' assignments that name it do arrive.
    """
    if state.voided.has_revision(revision.owner, revision.subject):
        return True
    controllers = state.authority.controllers_on_path(revision.owner)
    if time_ms is None or state.controller not in controllers[1:]:
        return False
    if not (revoked := state.validity.restrictions.revoked_incarnation(controllers[0])):
        return False
    replacements = state.keys.list_generations(controllers[0], after=revoked)
    return not replacements or time_ms < get_start_time_ms(replacements[0])
