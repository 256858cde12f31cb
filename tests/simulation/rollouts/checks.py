"""The rollout invariants that hold at every moment. Each check raises `InvariantViolated`."""

from collections import defaultdict
from collections.abc import Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any

from controller.features.rollouts.counts import FAILED, NODE_STATES, count_nodes
from controller.features.rollouts.engine import RolloutDecision
from controller.features.rollouts.nodes import StepStart
from controller.features.rollouts.rollout import Rollout, read_rollout_record
from controller.fleet.assignment.assigned import AssignedNode, Assignments
from controller.fleet.assignment.record import Assignment, Step, find_step, get_replaced_revision
from controller.fleet.assignment.restore_holds import read_restore_hold
from controller.fleet.assignment.rules import id_or_empty
from controller.fleet.assignment.states import AWAITING_RESULT, BROKEN_PHASES, IN_PROGRESS
from controller.fleet.assignment.states import StepPhase as StepState
from controller.fleet.configuration_drift import compute_configuration_hash
from controller.fleet.revisions.decisions import parse_generation
from controller.fleet.revisions.history import read_policy_history
from controller.fleet.revisions.revision import Revision
from controller.fleet.rollouts.domain_rollouts import DomainRollout
from controller.fleet.state_view import committed_state, exists, get_authority_table
from federation.events.aspects import NODE_ASSIGNMENT
from federation.events.identifiers import Key
from federation.state.state import FederationState
from federation.writes.proposal import Proposal
from souverix.agent.v1 import action_pb2
from souverix.formatting import enum_field_name
from souverix.internal.v1.records_pb2 import DomainRolloutRecord
from souverix.settings.applications import REMOVALS
from tests.simulation.rollouts.model import (
    CANARY,
    ROOT,
    VERSION,
    Edit,
    Policy,
    Values,
    crosses_irreversible_reason,
    find_lead,
    is_stopped,
    list_known_sites,
    values_of,
)
from tests.simulation.rollouts.nodes import Node
from tests.simulation.world import require

if TYPE_CHECKING:
    from tests.simulation.rollouts.harness import Rollouts


class Checks:
    """Observes what controllers write and deliver, and what nodes do."""

    def __init__(self, rollouts: Rollouts) -> None:
        self._rollouts, self._world = rollouts, rollouts.fleet.world
        #: The holders of each domain rollout's slots.
        self._holders = defaultdict[DomainRollout, set[str]](set)
        #: The job of each command.
        self.jobs: dict[str, str] = {}
        #: When each job was first found to select no node. It then passes its waves without a canary.
        self._found_empty_ms: dict[str, int] = {}
        #: By command and node: the node's other commands that the issuer should have known of.
        self._known_commands: dict[tuple[str, Node], set[str]] = {}
        self._moved_commands = defaultdict[Node, set[str]](set)
        #: The IDs of the steps that users' decisions allow to interrupt a soak.
        self._urgent_steps: set[str] = set()
        self._last_delivered: dict[Node, action_pb2.ResolvedConfig] = {}

    def has_replaced_holder(self, name: str) -> bool:
        """Returns whether any domain's slots for a policy or job have had more than one holder."""
        return any(domain_rollout.name == name and len(holder) > 1 for domain_rollout, holder in self._holders.items())

    def has_run(self, node: Node, job: str) -> bool:
        """Returns whether a node has run a job's command successfully."""
        return any(self.jobs.get(command_id) == job and is_ok for command_id, is_ok in node.commands.runs.items())

    def _trace(self, controller: str, node: Node, record: Assignment) -> None:
        """Prints a node's new assignment in a verbose simulation."""
        if self._world.verbose:
            steps = [f"{step.id} {StepState(step.state).name}" for step in record.steps]
            self._world.trace(f"{controller} assigns {node.name} {sorted(record.pins.values())} {steps}")

    # Controllers.

    @contextmanager
    def deciding(self, proposal: Proposal, decision: RolloutDecision) -> Iterator[None]:
        """Checks the record and the steps that the engine drafts in the block."""
        domain_rollout, rollouts = decision.rollout.domain_rollout, self._rollouts
        record = read_rollout_record(proposal, domain_rollout, domain_rollout.domain)
        before = [
            (e, Assignments(proposal, domain_rollout.domain).read_node(f"nodes/{e.node}")) for e in decision.starts
        ]
        yield
        if (stop := decision.update and decision.update.stop) and stop.abort and not domain_rollout.is_job:
            rollouts.note_abort(
                Policy(domain_rollout.owner, domain_rollout.id), decision.rollout.revision, "the failure"
            )
        self._check_record(
            proposal.state,
            decision.rollout,
            record,
            read_rollout_record(proposal, domain_rollout, domain_rollout.domain),
        )
        for start, old in before:
            node, new = rollouts.nodes[start.node], old.assignments.read_node(old.subject)
            if new.record == old.record:
                continue
            self._trace(proposal.state.controller, node, new.record)
            self._note_urgency(domain_rollout, old, new)
            reverted = self._check_overtaking(domain_rollout.name, old, new)
            # The engine may also pin hidden revisions of other policies. A step that leaves a policy stores no pin.
            pinned = {**new.record.pins, domain_rollout.name: start.node_class.revision}
            for policy in rollouts.edits:
                revision = new.assignments.revision(policy.name, pinned.get(policy.name, ""))
                if revision is None:
                    continue
                # A retry is a new step with the same pin.
                step = find_step(new.record, policy.name)
                if step is not None and step.revision == revision.id and step != find_step(old.record, policy.name):
                    self._note_step(policy, node, step, new)
                if policy.name not in reverted and new.pinned_revision(policy.name) != old.pinned_revision(policy.name):
                    self._check_step(revision, start, old, new)
            if [e.id for e in new.record.steps] == [e.id for e in old.record.steps]:
                self._check_pin(node, old, new)
            if domain_rollout.is_job:
                self._check_job_step(domain_rollout, start, old, new)
                command_id = new.record.steps[-1].command_id
                self.jobs[command_id] = domain_rollout.name
                known = _list_node_commands(proposal.state, node) | self._moved_commands[node]
                self._known_commands.setdefault((command_id, node), known)

    def _check_record(
        self, state: FederationState, rollout: Rollout, before: DomainRolloutRecord, record: DomainRolloutRecord
    ) -> None:
        """I24: no more nodes count as updated than have soaked. I20: only a user can accept a failed canary."""
        domain_rollout, nodes = rollout.domain_rollout, self._rollouts.nodes
        if record == before:
            return
        self._holders[domain_rollout].add(record.holder)
        if self._world.verbose:
            counts = {
                node_state: count for node_state in NODE_STATES if (count := count_nodes(record.waves, node_state))
            }
            progress = (
                f"{enum_field_name(record, 'state')} wave {record.released_waves} {record.reason}"
                if record.state
                else ""
            )
            self._world.trace(f"{record.holder} counts {domain_rollout.name} {record.target} {counts} {progress}")
        was_released = before.target == record.target and before.released_waves > 1
        if record.released_waves > 1 and not (was_released or rollout.is_stable or rollout.skips_waves):
            require(
                not count_nodes(record.waves[:1], *FAILED) or not rollout.epoch.endswith("/0"),
                "I20",
                f"{domain_rollout.name} opens a wave although a canary has failed",
            )
        if domain_rollout.is_job:
            if record.changes_nothing:
                self._found_empty_ms.setdefault(domain_rollout.name, self._world.now_ms)
            soaked = {name for name, node in nodes.items() if self.has_run(node, domain_rollout.name)}
        else:
            edits = self._rollouts.edits[Policy(domain_rollout.owner, domain_rollout.id)]
            if record.target not in edits:
                return
            steps = edits[record.target].steps
            soaked = {name for name, step in steps if step in nodes[name].soaked}
        # Until all domains have reported, a node that has moved can be counted in each of them.
        require(
            count_nodes(record.waves, "succeeded") <= sum(1 + nodes[name].moves for name in soaked),
            "I24",
            f"{domain_rollout} counts more updated nodes than {soaked}",
        )

    def _check_pin(self, node: Node, old: AssignedNode, new: AssignedNode) -> None:
        """I18: a pin without a step, and so without a slot, gives the node nothing new to run.

        A held component receives nothing. It may take the first of several pins that together lead to what it runs.
        """
        rollouts = self._rollouts
        declaration = rollouts.declaration(new.state_view, new.domain, node)
        before, after = (declaration.merge(rollouts.specs(rollouts.pins(e))) for e in (old, new))
        for name, wanted in after.items():
            if VERSION in wanted and wanted != before.get(name):
                state = new.report.get_component_state(name)
                running = {VERSION: 0} | values_of(state.version, state.configuration, state.updater)
                is_held = name in read_restore_hold(new.state_view, new.domain, new.subject)
                is_catching_up = is_held and self._is_desired(node, new, name, running)
                require(
                    wanted == running or is_catching_up or crosses_irreversible_reason(running, wanted),
                    "I18",
                    f"{node.name} is assigned {name} {wanted} without a slot",
                )

    def _is_desired(self, node: Node, assigned: AssignedNode, name: str, running: Values) -> bool:
        """Returns whether the current revisions of all policies declare exactly the values that a component runs."""
        rollouts, histories = self._rollouts, assigned.assignments.histories
        revisions = {
            policy: current.id
            for policy in rollouts.edits
            if policy.name in histories and (current := histories[policy.name].current)
        }
        declaration = rollouts.declaration(assigned.state_view, assigned.domain, node)
        desired = declaration.merge(rollouts.specs(revisions)).get(name, {})
        return running == {VERSION: 0} | desired

    def _check_job_step(
        self, domain_rollout: DomainRollout, start: StepStart, old: AssignedNode, new: AssignedNode
    ) -> None:
        """I20: only a canary runs a job before one has run it successfully, unless the node moved into an empty job."""
        empty_ms = self._found_empty_ms.get(domain_rollout.name)
        if empty_ms is not None and self._rollouts.nodes[start.node].reassigned_ms >= empty_ms:
            return
        lead_domain = _find_lead(domain_rollout.owner, new)
        lead, nodes = read_rollout_record(new.state_view, domain_rollout, lead_domain), self._rollouts.nodes.values()
        is_repair = (find_step(old.record, domain_rollout.name) or Step()).state in BROKEN_PHASES
        if not (is_repair or self._is_canary(domain_rollout.name, lead, start, new)):
            require(
                any(self.has_run(node, domain_rollout.name) for node in nodes) or lead.changes_nothing,
                "I20",
                f"{start.node} gets {domain_rollout.name}, but no canary has run it",
            )

    def _is_canary(self, name: str, lead: DomainRolloutRecord, start: StepStart, node: AssignedNode) -> bool:
        rollouts = self._rollouts
        # A failed member joins the first wave if its partner is in it.
        if start.wave == 0 and rollouts.groups.is_failed_member(
            node.state_view, node.domain, rollouts.nodes[start.node]
        ):
            return True
        if _find_lead(owner := name.split("/")[1], node) != owner:
            return start.node in lead.canaries
        waves = rollouts.users.strategies[name].waves
        if waves and waves[0].node_filter:
            return CANARY in node.declaration.tags
        return start.node in lead.canaries or start.wave == 0

    def _note_step(self, policy: Policy, node: Node, step: Step, assigned: AssignedNode) -> None:
        edit = self._rollouts.edits[policy][step.revision]
        edit.steps.add((node.name, step.id))
        edit.tags[node.name] = assigned.declaration.tags
        edit.partial_steps.discard((node.name, step.id))
        history = assigned.assignments.histories[policy.name]
        change = self._rollouts.find_change(history)
        if id_or_empty(history.target) == step.revision and change.new is not None and not history.site:
            edit.tested_changes.setdefault((node.name, step.id), change)
        if self._rollouts.gets_part_of_change(policy, assigned):
            edit.partial_steps.add((node.name, step.id))

    def _check_step(self, revision: Revision, start: StepStart, old: AssignedNode, new: AssignedNode) -> None:
        """I29: a step respects pauses and waves. I20: only a canary is updated before one has soaked."""
        policy = Policy(revision.owner, revision.policy)
        nodes, name = self._rollouts.nodes, policy.name
        previous = old.assignments.revision(name, old.pinned_revision(name))
        node, edit = nodes[start.node], self._rollouts.edits[policy][revision.id]
        last, step = (find_step(record.record, name) or Step() for record in (old, new))
        if step.id != last.id:
            self._check_soak_kept(last, step)
        stable = new.assignments.histories[name].stable
        had_undo = not last.previous_revision or parse_generation(last.previous_revision) >= revision.generation
        is_undo = stable is not None and self.undoes(policy, revision.id, stable.id)
        is_rollback_target = revision.is_stable or (is_undo and had_undo)
        if self._rollouts.may_be_aborted(name, old.pinned_revision(name)) and is_rollback_target:
            return
        described = f"{node.name} gets {name} {revision.id}"
        path = get_authority_table(new.state_view).get_path(new.domain) or ()
        require(not is_stopped(new.state_view, path, policy, revision.id), "I29", f"{described}, which is paused")
        require(not revision.is_paused, "I29", f"{described}, which inherits a pause or awaits a merge")
        lead_domain = _find_lead(policy.owner, new)
        is_in_site = lead_domain != policy.owner
        require(
            not is_in_site or revision.is_stable or not self._selects_connected_nodes(policy, edit),
            "I39",
            f"{described} in a site, although connected nodes have yet to test it",
        )
        if last.state in BROKEN_PHASES or (revision.skips_waves and not is_in_site):
            return
        # The same commit can replace the lead's record that admitted this step with one for a newer revision.
        domain_rollout = DomainRollout(policy.owner, policy.owner, policy.subject)
        leads = (
            read_rollout_record(view, domain_rollout, lead_domain)
            for view in (new.state_view, committed_state(new.state_view))
        )
        lead = next((lead for lead in leads if lead.target == revision.id), DomainRolloutRecord())
        if self._is_canary(name, lead, start, new):
            return
        is_update = step.id != last.id
        is_open = revision.is_stable or max(1, start.wave) < lead.released_waves
        if is_in_site:
            is_open = revision.has_passed_waves or start.wave < lead.released_waves
            # The deciding controller does not know its siblings, where the site's canary may be.
            tree = self._rollouts.replica().state.authority
            has_soaked_in_site = any(
                step_id in nodes[canary].soaked and tree.is_within(nodes[canary].domain, lead_domain)
                for canary, step_id in edit.steps
            )
            is_return = previous is not None and previous.generation > revision.generation
            require(
                has_soaked_in_site or is_return or not is_update,
                "I20",
                f"{described}, but no canary has soaked in {lead_domain}",
            )
        require(is_open or (lead.changes_nothing and not is_update), "I29", f"{described} before its wave")
        if (
            is_update
            and node.reassigned_ms < edit.time_ms
            and (edit.last_rest_ms or not self._rollouts.may_have_lost_writes)
        ):
            has_soaked = any(step_id in nodes[canary].soaked for canary, step_id in edit.steps)
            require(has_soaked, "I20", f"{described}, but no canary has soaked")

    def _check_overtaking(self, name: str, old: AssignedNode, new: AssignedNode) -> set[str]:
        """I20: only a step that cannot wait starts beside another step, which must be soaking.

        Returns the policies that the step has returned from a soaking revision to the previous one.
        """
        rollouts, step, last = self._rollouts, find_step(new.record, name), find_step(old.record, name) or Step()
        others = [other for other in old.record.steps if other.state in IN_PROGRESS and other.source != name]
        if step is None or step.id == last.id or not others:
            return set()
        described = f"{step.id} does not wait for {others[0].id}"
        require(not step.command_id and all(e.state == StepState.SOAKING.value for e in others), "I20", described)
        require(step.id in self._urgent_steps, "I20", described)
        names = {component.name for component in step.components}
        interrupted = [other for other in others if any(component.name in names for component in other.components)]
        for other in interrupted:
            rollouts.causes.note_rollback(other.source, f"the interruption by {step.id}")
            rollouts.kept_changes.allow_rollback(rollouts.nodes[new.subject.removeprefix("nodes/")])
        return {
            other.source
            for other in interrupted
            if new.record.pins.get(other.source) != old.record.pins.get(other.source)
            and new.is_at_revision(other.source, other.previous_revision)
        }

    def _note_urgency(self, domain_rollout: DomainRollout, old: AssignedNode, new: AssignedNode) -> None:
        """Records a new step that is for an abort, an undo, a removal or a void, or that replaces such a step."""
        rollouts, name, policy = self._rollouts, domain_rollout.name, Policy(domain_rollout.owner, domain_rollout.id)
        if domain_rollout.is_job or (step := find_step(new.record, name)) is None:
            return
        last, previous_id = find_step(old.record, name) or Step(), old.pinned_revision(name)
        spec = rollouts.edits[policy][step.revision].spec if step.revision else None
        generation = parse_generation(previous_id) if previous_id else 0
        if step.id != last.id and (
            rollouts.may_be_aborted(name, previous_id)
            or any(e == policy and parse_generation(undo) >= generation for e, undo in rollouts.users.undos)
            or (spec is not None and any(part.updater in REMOVALS for part in spec.components.values()))
            or rollouts.has_revocations
            or (last.id in self._urgent_steps and last.state in AWAITING_RESULT)
        ):
            self._urgent_steps.add(step.id)

    def _check_soak_kept(self, last: Step, step: Step) -> None:
        """I20: a step replaces a soaking one only for an abort, an undo, a removal or a revocation.

        A step that itself ended a soak for such a reason has no soak to protect, unless its node reports one.
        """
        is_after_rollback = last.interrupts_soak and last.id in self._urgent_steps
        if step.interrupts_soak or (last.state == StepState.SOAKING.value and not is_after_rollback):
            require(step.id in self._urgent_steps, "I20", f"{step.id} does not wait for the soak of {last.id}")

    def _check_soak_delivery(self, assigned: AssignedNode, node: Node, delivered: action_pb2.ResolvedConfig) -> None:
        """I20: a soaking step's components get no other spec, and only a change that cannot wait interrupts a soak."""
        rollouts, steps = self._rollouts, assigned.record.steps
        for name, part in delivered.components.items():
            if attempt := part.interrupted_attempt:
                policy, revision_id, _ = attempt.rsplit("/", 2)
                require(
                    part.updater in REMOVALS
                    or any(step.id in self._urgent_steps for step in steps)
                    or rollouts.may_be_aborted(policy, revision_id)
                    or not rollouts.users.undos.isdisjoint(rollouts.pins(assigned).items())
                    or rollouts.has_revocations,
                    "I20",
                    f"{node.name} is told to interrupt the soak of {attempt} without a cause",
                )
                continue
            config_hash = compute_configuration_hash(part.document) if part.HasField("document") else ""
            for step in steps:
                is_soaking = step.state == StepState.SOAKING.value and step.id not in self._urgent_steps
                soaking = [(e.version, e.config_hash) for e in step.components if is_soaking and e.name == name]
                require(
                    soaking in ([], [(part.target_version, config_hash)]),
                    "I20",
                    f"{node.name} is sent another spec of {name} while it soaks {step.id}",
                )

    def _selects_connected_nodes(self, policy: Policy, edit: Edit) -> bool:
        """Returns whether a revision selects a node, online or not, that has never been part of a site."""
        rollouts = self._rollouts
        state, sites = rollouts.replica().state, rollouts.budgets.sites
        declarations = (rollouts.declaration(state, e.domain, e) for e in rollouts.nodes.values())
        return any(
            declaration.is_selected(policy, edit.spec)
            and find_lead(policy.owner, declaration.path, sites) == policy.owner
            for declaration in declarations
        )

    def followed(self, proposal: Proposal, domain: str, node: Node, record: Assignment) -> None:
        """Credits a node with a step whose spec it really runs. An earlier step's delivery may have brought it."""
        self._trace(proposal.state.controller, node, record)
        rollouts = self._rollouts
        for step in record.steps:
            if step.has_succeeded and step.components and step.id not in node.soaked:
                pins = rollouts.pins(Assignments(proposal, domain).read_node(node.subject))
                assigned = rollouts.declaration(proposal, domain, node).merge(rollouts.specs(pins))
                if all(node.components[e.name].runs(assigned.get(e.name, {})) for e in step.components):
                    node.note_soaked(step.id)

    def node_created(self, proposal: Proposal, domain: str, node: Node) -> None:
        """I34: a new node is assigned exactly the stable revisions that its controller knows, or their undos."""
        rollouts = self._rollouts
        declaration = rollouts.declaration(proposal, domain, node)
        assignments = Assignments(proposal, domain)
        known = (edit for edit in rollouts.edits if edit.name in assignments.histories)
        stable = {p: revision.id for p in known if (revision := read_policy_history(proposal, *p, domain).stable)}
        pins = rollouts.pins(assignments.read_node(node.subject))
        for policy, revision in list(stable.items()):
            edits = rollouts.edits[policy]
            undos = [name for name in edits if self.undoes(policy, name, revision)]
            if (pin := pins.get(policy)) in undos:
                stable[policy] = pin
            elif pin is None and any(not declaration.is_selected(policy, edits[name].spec) for name in undos):
                del stable[policy]
        assigned, expected = (declaration.merge(rollouts.specs(revisions)) for revisions in (pins, stable))
        require(assigned == expected, "I34", f"the new node {node.name} gets {assigned}, not {expected}")

    def undoes(self, policy: Policy, revision: str, stable: str) -> bool:
        """Returns whether an approved revision restores content from before `stable`, or repeats an undo."""
        edits, generation = self._rollouts.edits[policy], parse_generation(stable)
        if not (edits[revision].may_run and parse_generation(revision) > generation):
            return False
        content = _read_content(edits[revision])
        return any(
            _read_content(edit) == content
            for name, edit in edits.items()
            if parse_generation(name) < generation or (policy, name) in self._rollouts.users.undos
        )

    def node_moving(self, state: FederationState, node: Node) -> None:
        """Records the commands whose steps must move with a node."""
        self._moved_commands[node] |= _list_node_commands(state, node)

    def delivering(self, state: FederationState, node: Node, delivered: action_pb2.ResolvedConfig) -> None:
        """I26: a delivery is the guarded merge of the pins and the override. I29: all of its revisions are approved."""
        if not delivered.components or delivered == self._last_delivered.get(node):
            return
        self._last_delivered[node], rollouts = delivered, self._rollouts
        declaration = rollouts.declaration(state, node.domain, node)
        assigned_node = Assignments(state, node.domain).read_node(node.subject)
        self._check_soak_delivery(assigned_node, node, delivered)
        node.delivered_pins = pins = rollouts.pins(assigned_node)
        for policy, revision in pins.items():
            edit = rollouts.edits[policy][revision]
            require(edit.may_run, "I29", f"{node.name} gets {policy.name} {revision} without approval")
        assigned = declaration.merge(rollouts.specs(pins))
        for name, part in sorted(delivered.components.items()):
            component, values = node.components[name], values_of(part.target_version, part.document, part.updater)
            described = f"{node.name} runs {name} {component.values} and is sent {values}"
            # A rollback during a freeze leaves out later edits, and so may only return to what the component has run.
            is_rollback = any(
                step.id == delivered.terms.attempt and rollouts.may_be_aborted(step.source, get_replaced_revision(step))
                for step in assigned_node.record.steps
            )
            earlier_values = ({VERSION: 0}, *(target for restarted, target in node.restarts if restarted == name))
            is_return = is_rollback and any(values.items() <= earlier.items() for earlier in earlier_values)
            require(values == assigned.get(name) or is_return, "I26", f"{described}, not {assigned.get(name)}")
            require(VERSION in values or not component.version_was_declared, "I26", f"{described}, which are leftovers")
            if exists(state, ROOT, f"artifacts/{name}"):
                require(
                    not crosses_irreversible_reason(component.values, values),
                    "I26",
                    f"{described} despite irreversibleReason",
                )

    # Nodes.

    def command_started(self, node: Node, command_id: str) -> None:
        """I28: a node runs a job's command once."""
        job, known = self.jobs.get(command_id), self._known_commands
        may_have_failed = node.has_failed or node.moves or self._rollouts.may_have_lost_writes
        if job is None or (may_have_failed and job in self._rollouts.users.retried_jobs):
            return
        for other in sorted(node.commands.runs.keys() & self.jobs.keys()):
            was_known = other in known[command_id, node] or command_id in known[other, node]
            require(self.jobs[other] != job or not was_known, "I28", f"{node.name} runs {job} again")


def _read_content(edit: Edit) -> Any:
    """Returns what a revision rolls out."""
    spec = edit.spec
    return spec and (dict(spec.components), list(spec.tags), spec.priority, spec.enforced, spec.configuration_mode)


def _find_lead(owner: str, node: AssignedNode) -> str:
    """Returns the domain that opens a node's waves, as the deciding controller knows it."""
    path = get_authority_table(node.state_view).get_path(node.domain) or ()
    return find_lead(owner, path, list_known_sites(node.state_view))


def _list_node_commands(state: FederationState, node: Node) -> set[str]:
    """Returns the IDs of the commands in a node's steps, in any domain."""
    return {
        step.command_id
        for domain in state.domains_of_subject.get(node.subject, ())
        for write in state.siblings(Key(domain, node.subject, NODE_ASSIGNMENT))
        for step in write.body().steps
    }
