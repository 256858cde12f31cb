"""The actions of users. Each one drafts its write with the product's functions, and retries if it is rejected."""

from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from copy import deepcopy
from datetime import timedelta
from functools import partial
from typing import TYPE_CHECKING, Any

from controller.features.rollouts.status import build_rollout_message
from controller.fleet.assignment.membership import move_assigned_node
from controller.fleet.assignment.record import find_step_in_progress, read_assignment
from controller.fleet.commands.issuing import build_command_records
from controller.fleet.commands.messages import get_command_subject
from controller.fleet.lifecycle.stages import LifecycleStage
from controller.fleet.revisions.decisions import RolloutId, draft_local_resume, draft_resume, read_local_decisions
from controller.fleet.revisions.history import read_policy_history
from controller.fleet.rollouts.controls import draft_policy_action, draft_user_stop
from controller.fleet.rollouts.domain_rollouts import DomainRollout
from controller.fleet.rollouts.jobs import read_job
from controller.fleet.rollouts.local_control import draft_local_action
from controller.fleet.state_view import exists, timestamp
from controller.fleet.twin.node import find_node
from controller.replica.node_rules import draft_node
from controller.replica.writes import WriteContext
from federation.errors import NotFound, WrongState
from federation.events.aspects import (
    ARTIFACT,
    AUTHORITY,
    COMMAND,
    DESIRED_STATE,
    DOMAIN_SPEC,
    EXISTENCE,
    JOB,
    LIFECYCLE,
    NODE_SPEC,
    POLICY,
)
from federation.events.identifiers import Key
from federation.rules.authority import WriteRoute
from federation.writes.proposal import Proposal
from souverix.client.rollouts import prune_blockers
from souverix.internal.v1 import records_pb2
from souverix.v1 import (
    artifact_pb2,
    authority_pb2,
    command_pb2,
    domain_pb2,
    job_pb2,
    lifecycle_pb2,
    node_pb2,
    policy_pb2,
    rollout_pb2,
)
from tests.simulation.rollouts.model import (
    CANARY,
    COMPONENTS,
    GROUP_LABEL,
    IRREVERSIBLE_REASON,
    JOB_COMPONENT,
    MANAGED,
    MINUTE_MS,
    PILOT,
    ROOT,
    WINDOW_MINUTES,
    Edit,
    Policy,
    component_spec,
    find_service_stop,
    format_window,
    spec_of,
)
from tests.simulation.rollouts.nodes import Node
from tools.lab.policies import write_policy

if TYPE_CHECKING:
    from tests.simulation.rollouts.harness import Rollouts

AUTHOR, APPROVER = "user:author", "user:approver"

SOAK_MS, TIMEOUT_MS = 200, 6_000

#: Longer than a freeze.
COMMAND_TTL = timedelta(hours=1)

_STAGE_BY_STOP = {"quarantine": LifecycleStage.QUARANTINED, "maintenance": LifecycleStage.MAINTENANCE_UNSCHEDULED}

#: How often a user tries a write, and the pause between two tries.
TRIES, RETRY_MS = 5, 300

CANARY_WAVE = rollout_pb2.RolloutWave(node_filter=f"tags:{CANARY}")
PILOT_WAVE = rollout_pb2.RolloutWave(node_filter=f"tags:{PILOT}")

#: New values by key, such as "sip.version". None removes a key.
Changes = Mapping[str, int | None]


def strategy(*waves: rollout_pb2.RolloutWave, budget: int = 1, **fields: Any) -> rollout_pb2.RolloutStrategy:
    """Returns a strategy with the simulation's short soak time and timeout."""
    result = rollout_pb2.RolloutStrategy(waves=waves, max_unavailable=budget, **fields)
    result.soak_time.FromMilliseconds(SOAK_MS)
    result.node_timeout.FromMilliseconds(TIMEOUT_MS)
    return result


class Users:
    """The users of one fleet."""

    def __init__(self, rollouts: Rollouts) -> None:
        self._rollouts, self._fleet, self._world = rollouts, rollouts.fleet, rollouts.fleet.world
        #: The strategy of each policy and job, by resource name. The default has a canary wave and one slot.
        self.strategies: dict[str, rollout_pb2.RolloutStrategy] = {}
        #: The policy and ID of each revision that an undo has created.
        self.undos: set[tuple[Policy, str]] = set()
        #: The policies that were removed from the files, and that `prune` has yet to delete.
        self.to_prune: set[Policy] = set()
        #: The resource names of all jobs, and of those that were retried.
        self.jobs: list[str] = []
        self.retried_jobs: set[str] = set()
        self.approval_domains: set[str] = set()
        self._command_count = 0

    # Domains.

    def correct_drift(self) -> None:
        """Turns on drift correction in the whole fleet."""
        self._submit(ROOT, partial(_set_domain, domain=ROOT, drift_correction=domain_pb2.DRIFT_CORRECTION_CORRECT))

    def set_group_label(self, label: str) -> None:
        """Declares redundancy groups for the whole fleet, or removes them if `label` is empty."""

        def write(context: WriteContext) -> None:
            subject = f"domains/{ROOT}"
            spec = DOMAIN_SPEC.read(context.proposal, ROOT, subject) or domain_pb2.DomainSpec()
            spec.redundancy_groups.label = label
            context.write(ROOT, subject, DOMAIN_SPEC, spec)

        self._world.trace(f"nodes are grouped by {label or 'no label'}")
        self._submit(ROOT, write)

    def freeze(self, domain: str, minutes: int, *, start_minutes: int = 0) -> None:
        """Declares a freeze that ends in about `minutes`, and begins at once or in `start_minutes`."""
        start_time = timestamp(self._world.wall_ms + start_minutes * MINUTE_MS) if start_minutes else None
        end_time = timestamp(self._plan_restriction(f"{domain} is frozen", minutes))
        freezes = [domain_pb2.ChangeFreeze(start_time=start_time, end_time=end_time, reason="holidays")]
        self._submit(domain, partial(_set_domain, domain=domain, freezes=freezes))

    def set_window(self, domain: str, minutes: int) -> None:
        """Gives a domain a maintenance window that opens in about `minutes`."""
        window = format_window(self._plan_restriction(f"{domain} awaits its window", minutes))
        constraints = node_pb2.Constraints(maintenance_window=window)
        self._submit(domain, partial(_set_domain, domain=domain, constraints=constraints))

    def _plan_restriction(self, description: str, minutes: int) -> int:
        """Returns when a new restriction ends, which is a whole minute."""
        end_ms = (self._world.wall_ms // MINUTE_MS + minutes) * MINUTE_MS
        self._rollouts.restriction_ends_ms.add(end_ms)
        self._world.trace(f"{description} until {end_ms}")
        return end_ms

    def require_approval(self, domain: str) -> None:
        """Makes a domain require approvals, and waits until all controllers know that."""

        def write(context: WriteContext) -> None:
            _set_domain(context, domain, requires_approval=True)
            self.approval_domains.add(domain)

        self._world.trace(f"{domain} requires approvals")
        self._submit(domain, write)
        self._rollouts.settle()

    def set_sync_mode(self, domain: str, mode: authority_pb2.SyncMode) -> None:
        """Records the sync mode of a domain's link at its parent. The link itself is not affected."""

        def write(context: WriteContext) -> None:
            record = deepcopy(context.proposal.state.authority.records[domain])
            record.sync.mode = mode
            context.write(domain, f"domains/{domain}", AUTHORITY, record)

        self._world.trace(f"{domain} gets {authority_pb2.SyncMode.Name(mode)}")
        tree = self._rollouts.replica().state.authority
        if mode == authority_pb2.SYNC_MODE_MANUAL:
            self._rollouts.budgets.sites.add(domain)
        # The nodes leave the counts of one lead domain, and join those of another.
        for node in self._rollouts.nodes.values():
            if tree.is_within(node.domain, domain):
                node.reassigned_ms = self._world.now_ms
        self._submit(tree.records[domain].parent, write)

    def control_locally(self, policy: Policy, domain: str, action: str) -> None:
        """Runs a `rollout` command such as "abort" for one subtree, unless the rollout's state does not allow it."""
        request = rollout_pb2.ControlRolloutRequest(action=f"ROLLOUT_ACTION_{action.upper()}")

        def write(context: WriteContext) -> None:
            proposal, domain_rollout = context.proposal, DomainRollout(domain, policy.owner, policy.subject)
            history = read_policy_history(proposal, *policy, domain)
            with suppress(WrongState):
                revision = draft_local_action(
                    proposal, context.write, domain_rollout, history, request, AUTHOR, proposal.wall_ms
                )
                self._world.trace(f"{action} {policy.name} {revision} in {domain}")
                if action == "abort":
                    self._rollouts.note_abort(policy, revision, f"{domain}'s abort")

        self._submit(domain, write)

    def resume_locally(self, domain: str) -> None:
        """Lifts all local stops of a domain."""

        def write(context: WriteContext) -> None:
            proposal = context.proposal
            jobs = (job.rollout for name in self.jobs if (job := read_job(proposal, name)))
            for rollout in (*(RolloutId(*policy, "") for policy in self._rollouts.edits), *jobs):
                stops = read_local_decisions(proposal, rollout, domain).stops
                if any(stop.domain == domain for stop in stops):
                    self._world.trace(f"{domain} resumes {rollout.name}")
                    key, decisions = draft_local_resume(proposal, rollout, domain)
                    context.write(*key, decisions)

        self._submit(domain, write)

    def publish_irreversible_releases(self) -> None:
        """Creates the artifacts that mark version `IRREVERSIBLE_REASON` of each component."""

        def write(context: WriteContext) -> None:
            for index, name in enumerate(COMPONENTS):
                spec = artifact_pb2.ArtifactSpec(
                    component=name,
                    version=f"{IRREVERSIBLE_REASON}.0",
                    digest=f"sha256:{index:064}",
                    irreversible_reason="new schema",
                )
                context.write(ROOT, f"artifacts/{name}", EXISTENCE, records_pb2.Existence(exists=True))
                context.write(ROOT, f"artifacts/{name}", ARTIFACT, spec)

        self._submit(ROOT, write)

    # Policies.

    def edit(
        self,
        policy: Policy,
        changes: Changes,
        *,
        at: str = "",
        tag: str = "",
        staged: bool | None = None,
        **fields: Any,
    ) -> None:
        """Creates or edits a policy. A new policy is staged and selects all nodes.

        `at` is the domain whose controller accepts the write, under autonomy unless it is the master-of-record.
        """
        own = self.strategies.setdefault(policy.name, strategy(CANARY_WAVE))

        def write(context: WriteContext) -> None:
            spec = policy.read(context.proposal) or policy_pb2.PolicySpec(tags=[MANAGED], strategy=own)
            _apply(spec, changes)
            spec.tags[0] = tag or spec.tags[0]
            for name, value in fields.items():
                setattr(spec, name, value)
            if staged:
                spec.strategy.CopyFrom(own)
            elif staged is not None:
                spec.ClearField("strategy")
            self._write_policy(context, policy, spec)

        self._submit(policy.owner, write, at)

    def set_budget(self, policy: Policy, budget: int) -> None:
        """Changes the budget of a staged policy, which creates no revision."""

        def write(context: WriteContext) -> None:
            if (spec := policy.read(context.proposal)) and spec.HasField("strategy"):
                self._world.trace(f"{policy.name} gets a budget of {budget}")
                spec.strategy.max_unavailable = budget
                self._write_policy(context, policy, spec)

        self._submit(policy.owner, write)

    def delete(self, policy: Policy) -> None:
        """Deletes a policy without waiting for others."""
        self._submit(policy.owner, partial(self._write_policy, policy=policy, spec=None))

    def rename(self, old: Policy, new: Policy) -> None:
        """Applies files in which a policy has an unused name. The old policy stays until `prune` deletes it."""

        def write(context: WriteContext) -> None:
            if old not in self.to_prune and (spec := old.read(context.proposal)):
                self._write_policy(context, new, spec)
                self.to_prune.add(old)

        self.strategies[new.name] = self.strategies[old.name]
        self._submit(old.owner, write)

    def prune(self) -> None:
        """Repeats `apply --prune`, which deletes the renamed policies that no other policy holds back."""
        for policy in sorted(self.to_prune):
            self._submit(policy.owner, partial(self._prune, policy=policy))

    def control(self, policy: Policy, action: str, *, skip_waves: bool = False, revision: str = "") -> None:
        """Runs a `rollout` command such as "pause", unless the rollout's state does not allow it."""
        request = rollout_pb2.ControlRolloutRequest(
            action=f"ROLLOUT_ACTION_{action.upper()}", skip_waves=skip_waves, revision=revision
        )

        def write(context: WriteContext) -> None:
            proposal, user = context.proposal, APPROVER if action == "approve" else AUTHOR
            history = read_policy_history(proposal, *policy)
            if action == "approve" and not history.awaits_approval:
                return
            with suppress(WrongState, NotFound), self.recording(proposal, policy):
                revision = draft_policy_action(proposal, context.write, history, request, user, proposal.wall_ms)
                self._world.trace(f"{action} {policy.name} {revision}")
                if action == "undo":
                    self.undos.add((policy, revision))
                if action == "approve":
                    self._rollouts.edits[policy][revision].is_approved = True
                elif action == "abort":
                    self._rollouts.note_abort(policy, revision, "the abort")

        self._submit(policy.owner, write)

    def _prune(self, context: WriteContext, policy: Policy) -> None:
        proposal = context.proposal
        history = read_policy_history(proposal, *policy)
        declared = {name for e in (history.latest, history.stable) if e for name in e.spec.components}
        others = [
            (other.name, set(spec.components), status.complete)
            for other in self._rollouts.edits
            if other.owner == policy.owner and other not in self.to_prune
            if (spec := other.read(proposal)) and (status := build_rollout_message(proposal, other.name))
        ]
        if policy in self.to_prune and not prune_blockers(declared, others):
            self._write_policy(context, policy, None)

    def _write_policy(self, context: WriteContext, policy: Policy, spec: policy_pb2.PolicySpec | None) -> None:
        self.to_prune.discard(policy)
        if spec is not None or policy.read(context.proposal) is not None:
            with self.recording(context.proposal, policy):
                write_policy(context.proposal, *policy, spec, principal=AUTHOR, unconfirmed=context.unconfirmed)

    @contextmanager
    def recording(self, proposal: Proposal, policy: Policy) -> Iterator[None]:
        """Adds the revision that the block drafts, if any, to the model."""
        yield
        self._rollouts.waves.note_policy(policy)
        history = read_policy_history(proposal, *policy)
        latest, spec = history.latest, policy.read(proposal)
        edits = self._rollouts.edits.setdefault(policy, {})
        if spec is not None:
            self._rollouts.budgets.written(policy.name, spec.strategy.max_unavailable)
        if latest is None or latest.id in edits:
            return
        path = proposal.state.authority.get_path(policy.owner) or ()
        key = Key(policy.owner, policy.subject, POLICY)
        if latest.is_merge and latest.is_staged and spec is not None and not spec.HasField("strategy"):
            spec.strategy.CopyFrom(latest.spec.strategy)  # It keeps the strategy of a paused parent.
        edits[latest.id] = Edit(
            spec,
            self._world.now_ms,
            self._rollouts.last_rest_ms,
            is_approved=self.approval_domains.isdisjoint(path),
            writes=self._fleet.history.fields.list_known(key, proposal.siblings(key)),
            parents=[edits[parent] for parent in latest.parents] if latest.is_merge else [],
        )
        self._fleet.history.figures.merge_revisions += latest.is_merge
        self._rollouts.causes.note_revision(policy, latest.id, (revision.id for revision in history.revisions))
        self._fleet.history.figures.rollouts += latest.is_staged
        settings = f"{spec.tags} priority={spec.priority} enforced={spec.enforced}" if spec else "deleted"
        self._world.trace(
            f"{proposal.state.controller} writes {policy.name} {latest.id}: "
            f"{spec_of(spec)} {settings} staged={latest.is_staged}"
        )

    # Jobs.

    def create_job(self, domain: str, job_strategy: rollout_pb2.RolloutStrategy, *, tag: str = MANAGED) -> None:
        """Creates a job that restarts a component on the nodes of a subtree."""
        subject = f"jobs/j{len(self.jobs)}"
        self.jobs.append(name := f"domains/{domain}/{subject}")
        self.strategies[name] = job_strategy
        spec = job_pb2.JobSpec(
            action={"restart": {"component": JOB_COMPONENT}}, node_filter=f"tags:{tag}", strategy=job_strategy
        )

        def write(context: WriteContext) -> None:
            if not exists(context.proposal, domain, subject):
                existence = records_pb2.Existence(exists=True, time=timestamp(context.proposal.wall_ms))
                context.write(domain, subject, EXISTENCE, existence)
                context.write(domain, subject, JOB, spec)

        self._submit(domain, write)

    def retry_job(self, name: str) -> None:
        """Repeats a job on the nodes where it failed."""

        def write(context: WriteContext) -> None:
            if job := read_job(context.proposal, name):
                key, decisions = draft_resume(context.proposal, job.rollout, retry=True)
                context.write(*key, decisions)

        self.retried_jobs.add(name)
        self._submit(name.split("/")[1], write)

    def abort_job(self, name: str) -> None:
        """Stops a job permanently."""
        request = rollout_pb2.ControlRolloutRequest(action=rollout_pb2.ROLLOUT_ACTION_ABORT)

        def write(context: WriteContext) -> None:
            proposal = context.proposal
            if (job := read_job(proposal, name)) and (
                draft := draft_user_stop(proposal, job.rollout, request, AUTHOR, proposal.wall_ms)
            ):
                context.write(*draft[0], draft[1])

        self._submit(name.split("/")[1], write)

    # Nodes.

    def add_node(self, domain: str, *tags: str, group: str = "") -> Node:
        """Creates a node. `group` is the name of its redundancy group, if any."""
        labels = {GROUP_LABEL: group} if group else {}
        nodes = self._rollouts.nodes
        node = Node(self._rollouts, f"m{len(nodes)}", domain)
        nodes[node.name] = node

        def write(context: WriteContext) -> None:
            draft_node(context, domain, node.subject, node_pb2.NodeSpec(tags=[MANAGED, *tags], labels=labels), None)
            self._reassigned(node, f"joins {domain} with tags {tags}")
            self._rollouts.checks.node_created(context.proposal, domain, node)

        self._submit(domain, write)
        return node

    def retag(self, node: Node, *tags: str, at: str = "") -> None:
        """Replaces a node's tags, except those that select waves. See `_submit` for `at`."""

        def write(context: WriteContext, domain: str) -> None:
            spec = NODE_SPEC.read(context.proposal, domain, node.subject) or node_pb2.NodeSpec()
            spec.tags[:] = [MANAGED, *tags, *sorted({CANARY, PILOT}.intersection(spec.tags))]
            context.write(domain, node.subject, NODE_SPEC, spec)
            self._reassigned(node, f"gets tags {tags}")
            self._rollouts.causes.note_reassignment(node, "the retag")

        self._submit_for(node, write, at)

    def override(self, node: Node, changes: Changes) -> None:
        """Edits a node's override."""

        def write(context: WriteContext, domain: str) -> None:
            desired = DESIRED_STATE.read(context.proposal, domain, node.subject) or node_pb2.DesiredState()
            old = spec_of(desired)
            _apply(desired, changes)
            self._rollouts.causes.note_override(node, old, spec_of(desired))
            context.write(domain, node.subject, DESIRED_STATE, desired)
            self._world.trace(f"{node.name} gets the override {spec_of(desired)}")

        self._submit_for(node, write)

    def set_node_window(self, node: Node, minutes: int) -> None:
        """Gives a node its own maintenance window, which opens in about `minutes`."""
        self._set_node_window(node, format_window(self._plan_restriction(f"{node.name} awaits its window", minutes)))

    def close_node_window(self, node: Node, minutes: int) -> None:
        """Gives a node its own maintenance window, which is open, and closes in about `minutes`."""
        self._world.trace(f"the window of {node.name} closes in {minutes} minutes")
        start_ms = (self._world.wall_ms // MINUTE_MS + minutes - WINDOW_MINUTES) * MINUTE_MS
        self._set_node_window(node, format_window(start_ms))

    def _set_node_window(self, node: Node, window: str) -> None:
        def write(context: WriteContext, domain: str) -> None:
            desired = DESIRED_STATE.read(context.proposal, domain, node.subject) or node_pb2.DesiredState()
            desired.constraints.maintenance_window = window
            context.write(domain, node.subject, DESIRED_STATE, desired)

        self._submit_for(node, write)

    def take_out_of_service(self, node: Node, stop: str) -> None:
        """Puts a node into "quarantine" or "maintenance", unless it is out of service already."""

        def write(context: WriteContext, domain: str) -> None:
            if not find_service_stop(context.proposal, domain, node.subject):
                self._world.trace(f"{node.name} enters {stop}")
                context.write(domain, node.subject, LIFECYCLE, _build_lifecycle(_STAGE_BY_STOP[stop]))

        self._submit_for(node, write)

    def return_to_service(self, node: Node) -> None:
        """Ends a node's quarantine or maintenance, if it has one."""

        def write(context: WriteContext, domain: str) -> None:
            if find_service_stop(context.proposal, domain, node.subject):
                self._world.trace(f"{node.name} returns to service")
                context.write(domain, node.subject, LIFECYCLE, _build_lifecycle(LifecycleStage.ACTIVE))

        self._submit_for(node, write)

    def restart(self, node: Node) -> None:
        """Issues a command that restarts a component."""
        self._command_count += 1
        command_id = f"{self._command_count:032}"
        request = command_pb2.IssueCommandRequest(action={"restart": {"component": JOB_COMPONENT}}, ttl=COMMAND_TTL)

        def write(context: WriteContext, domain: str) -> None:
            proposal, subject = context.proposal, get_command_subject(command_id)
            if COMMAND.read(proposal, domain, subject) is None:
                self._world.trace(f"{node.name} is to run command {command_id}")
                targets, issuer = {domain: (node.name,)}, proposal.identity.controller
                records = build_command_records(request, command_id, targets, issuer, proposal.wall_ms)
                context.write(domain, subject, COMMAND, records[domain])

        self._submit_for(node, write)

    def move(self, node: Node, domain: str) -> None:
        """Moves a node to another domain, unless the root knows that the node is updating."""

        def write(context: WriteContext) -> None:
            proposal = context.proposal
            source = _domain_of(proposal, node)
            if domain not in proposal.state.authority.records:
                raise NotFound(f"{domain} does not exist yet")
            if find_step_in_progress(read_assignment(proposal, source, node.subject)):
                raise WrongState(f"{node.name} is updating")
            if source != domain:
                self._rollouts.checks.node_moving(proposal.state, node)
                move_assigned_node(proposal, node.subject, source, domain, principal=AUTHOR)
                node.moves += 1
                self._rollouts.budgets.exempt.add(node)
                self._reassigned(node, f"moves from {source} to {domain}")
                self._rollouts.causes.note_reassignment(node, "the move")

        self._submit(ROOT, write)

    def _reassigned(self, node: Node, description: str) -> None:
        node.reassigned_ms = self._world.now_ms
        self._world.trace(f"{node.name} {description}")

    # Writes.

    def _submit_for(self, node: Node, write: Callable[[WriteContext, str], None], at: str = "") -> None:
        domain = node.domain

        def write_if_present(context: WriteContext) -> None:
            if _domain_of(context.proposal, node) == domain:
                write(context, domain)

        self._submit(domain, write_if_present, at)

    def _submit(self, domain: str, write: Callable[[WriteContext], None], at: str = "", tries: int = TRIES) -> None:
        """Writes at the controller of `at`, or else at one that considers itself the master-of-record of `domain`."""

        def decide(proposal: Proposal) -> None:
            me = proposal.identity
            route = proposal.state.authority.decide_write(me.controller, me.domain, domain, link_up=not at).route
            if route is WriteRoute.FORWARD:
                raise WrongState(f"another controller is the master-of-record of {domain}")
            write(WriteContext(proposal, AUTHOR, route is WriteRoute.LOCAL_UNCONFIRMED))

        def done(value: None, error: Exception | None) -> None:
            if error is not None and tries > 1:
                self._rollouts.after(RETRY_MS, self._submit, domain, write, at, tries - 1)

        leaders = [
            leader
            for controller in self._fleet.controllers
            if (leader := controller.leader)
            if (controller.domain == at if at else leader.state.authority.is_master_of_record(controller.name, domain))
        ]
        if leaders:
            self._world.rng.choice(leaders).submit(decide, done)
        else:
            done(None, NotFound(f"{domain} has no master-of-record"))


def _apply(source: policy_pb2.PolicySpec | node_pb2.DesiredState, changes: Changes) -> None:
    for path, value in changes.items():
        component, key = path.split(".")
        merged = {**spec_of(source).get(component, {}), key: value}
        source.components.pop(component, None)
        if values := {name: values for name, values in merged.items() if values is not None}:
            source.components[component].CopyFrom(component_spec(component, values))


def _set_domain(context: WriteContext, domain: str, **fields: Any) -> None:
    spec = DOMAIN_SPEC.read(context.proposal, domain, f"domains/{domain}") or domain_pb2.DomainSpec()
    spec.MergeFrom(domain_pb2.DomainSpec(**fields))
    context.write(domain, f"domains/{domain}", DOMAIN_SPEC, spec)


def _build_lifecycle(stage: LifecycleStage) -> lifecycle_pb2.LifecycleState:
    return lifecycle_pb2.LifecycleState(phase=stage.phase, state=stage.state, decided_by=AUTHOR)


def _domain_of(proposal: Proposal, node: Node) -> str:
    if (node_at := find_node(proposal, node.subject)) is None:
        raise NotFound(f"{node.name} does not exist")
    return node_at.placement.domain
