"""Drives one node's assignment through an in-memory controller, without a rollout engine."""

from collections.abc import Callable
from typing import Any

from google.protobuf.json_format import MessageToDict

from controller.fleet.assignment.assigned import AssignedNode, Assignments
from controller.fleet.assignment.membership import move_assigned_node
from controller.fleet.assignment.policy_statuses import serialize_policy_statuses
from controller.fleet.assignment.record import find_step, write_assignment
from controller.fleet.assignment.report import compute_spec_digest
from controller.fleet.assignment.restore_review import review_report
from controller.fleet.assignment.rules import choose_revision, id_or_empty
from controller.fleet.assignment.states import StepPhase
from controller.fleet.assignment.stepping import StartResult, start_step
from controller.fleet.configuration_drift import compute_configuration_hash
from controller.fleet.dispatch.tracking import StepProgress, advance_steps
from controller.fleet.gate.changes import propose_step
from controller.fleet.revisions import decisions
from controller.fleet.revisions.history import PolicyHistory, read_policy_history
from controller.fleet.rollouts.controls import draft_policy_action
from controller.fleet.rollouts.exceptions import exception_key
from controller.fleet.state_view import timestamp
from controller.replica.node_rules import draft_node
from controller.replica.writes import WriteContext
from federation.events.aspects import ACTUAL_STATE, DESIRED_STATE, DOMAIN_SPEC, LINK_STATE, NODE_SPEC
from federation.events.identifiers import Aspect
from federation.writes.proposal import Proposal
from souverix.agent.v1 import action_pb2
from souverix.internal.v1 import event_pb2
from souverix.internal.v1.assignment_pb2 import NodePolicyStatus, NodePolicyStatuses
from souverix.v1 import connectivity_pb2, domain_pb2, node_pb2, policy_pb2, rollout_pb2
from tests.support.fakes.memory_controller import ROOT, root_controller
from tests.support.waits import build_gate, read_maintained_state
from tools.lab.policies import write_policy

NODE, USER = "nodes/n1", "user:test"
SOAK_MS = 60_000
OK, DOWN = node_pb2.RUNTIME_HEALTH_OK, node_pb2.RUNTIME_HEALTH_FAILED


def name_of(policy: str, owner: str = ROOT) -> str:
    return f"domains/{owner}/policies/{policy}"


def component_spec(version: str = "", **configuration: Any) -> node_pb2.ComponentSpec:
    return node_pb2.ComponentSpec(target_version=version, configuration=configuration or None)


class AssignmentHarness:
    """A root with the zones "a" and "b". Drift correction is off, and the default policy is "base"."""

    def __init__(self) -> None:
        self.root, self.domain = root_controller(), "a"
        self.leader_since_ms = 0
        self.root.declare("a", ROOT)
        self.root.declare("b", ROOT)

    @property
    def node(self) -> AssignedNode:
        return Assignments(self.root.state, self.domain).read_node(NODE)

    def submit(self, decide: Callable[[Proposal], object]) -> None:
        self.root.now_ms += 1
        self.root.submit(decide)

    def write(self, aspect: Aspect, body: Any, subject: str = NODE, **options: Any) -> None:
        self.submit(lambda p: p.write(self.domain, subject, aspect, body, principal=USER, **options))

    def configure(self, **fields: Any) -> None:
        """Replaces the settings of the node's zone."""
        self.write(DOMAIN_SPEC, domain_pb2.DomainSpec(parent=ROOT, **fields), f"domains/{self.domain}")

    # Policies.

    def history(self, policy: str = "base", owner: str = ROOT) -> PolicyHistory:
        return read_policy_history(self.root.state, owner, policy)

    def edit(
        self,
        components: dict[str, node_pb2.ComponentSpec] | None,
        policy: str = "base",
        owner: str = ROOT,
        **fields: Any,
    ) -> str:
        """Writes a staged policy, or deletes it if `components` is None. Returns the revision ID."""
        fields.setdefault("strategy", {})
        new = None if components is None else policy_pb2.PolicySpec(components=components, **fields)
        self.submit(lambda p: write_policy(p, owner, policy, new, principal=USER))
        return id_or_empty(self.history(policy, owner).latest)

    def promote(self, policy: str = "base", owner: str = ROOT) -> None:
        current = self.history(policy, owner).current
        assert current is not None
        draft = decisions.draft_promotion(self.root.state, current.rollout, self.root.now_ms)
        assert draft is not None
        key, body = draft
        self.submit(lambda p: p.write(*key, body, principal=USER))

    def control(self, action: str) -> None:
        request = rollout_pb2.ControlRolloutRequest(action=f"ROLLOUT_ACTION_{action}", reason="test")
        self.submit(
            lambda p: draft_policy_action(
                p, WriteContext(p, USER, False).write, self.history(), request, USER, p.wall_ms
            )
        )

    def grant_exception(self, ttl_ms: int, policy: str = "base") -> None:
        key = exception_key(ROOT, name_of(policy))
        exception = rollout_pb2.RolloutException(freeze_domain=ROOT, expire_time=timestamp(self.root.now_ms + ttl_ms))
        self.submit(lambda p: p.write(*key, exception, principal=USER))

    # The node.

    def join(self, *tags: str) -> None:
        node_spec = node_pb2.NodeSpec(tags=tags)
        self.submit(lambda p: draft_node(WriteContext(p, USER, False), self.domain, NODE, node_spec, None))
        self.connect()

    def connect(self, mode: str = "LIVE") -> None:
        self.write(LINK_STATE, connectivity_pb2.LinkState(mode=f"CONNECTIVITY_MODE_{mode}"))

    def retag(self, *tags: str) -> None:
        """Replaces the node's tags, and reassigns it like the rollout reconciler."""
        self.write(NODE_SPEC, node_pb2.NodeSpec(tags=tags))
        self.follow()

    def override(self, **components: node_pb2.ComponentSpec) -> None:
        self.write(DESIRED_STATE, node_pb2.DesiredState(components=components))

    def move(self, domain: str) -> None:
        self.submit(lambda p: move_assigned_node(p, NODE, self.domain, domain, principal=USER))
        self.domain = domain

    def report(
        self,
        components: dict[str, node_pb2.ComponentSpec],
        health: node_pb2.RuntimeHealth = OK,
        *,
        fell_back: bool = False,
        declared: bool = True,
        was_delivered: bool = False,
    ) -> None:
        """Reports what the node runs, and follows its steps.

        `was_delivered` means that the node has received these specs, even if they are not assigned.
        """
        actual = node_pb2.ActualState(runtime={"health": health}, report_time=timestamp(self.root.now_ms))
        assigned = self.node.effective.desired.components
        for name, component in components.items():
            state = actual.components.add(
                name=name, version=component.target_version, health=health, version_was_declared=declared
            )
            if component.HasField("configuration"):
                state.config_hash = compute_configuration_hash(component.configuration)
                state.configuration_was_declared = declared
            if was_delivered:
                state.applied_spec_digest = compute_spec_digest(component)
            elif name in assigned:
                # Like the agent, keep reporting a spec as applied after the component has drifted from it.
                digest = compute_spec_digest(assigned[name])
                applied = self.node.report.get_component_state(name).applied_spec_digest
                if component == assigned[name] or applied == digest:
                    state.applied_spec_digest = digest
            if fell_back:
                attempt = self.sent().terms.attempt
                state.updates.add(state=node_pb2.UPDATE_STATE_ROLLED_BACK, attempt=attempt)
        self.write_report(actual)
        self.follow()

    def write_report(self, actual: node_pb2.ActualState) -> None:
        def decide(proposal: Proposal) -> None:
            review_report(proposal, self.domain, NODE, actual)
            proposal.write(self.domain, NODE, ACTUAL_STATE, actual, principal=USER)

        self.submit(decide)

    def sent(self) -> action_pb2.ResolvedConfig:
        return read_maintained_state(self.root.state, self.domain, "n1", self.root.now_ms).apply

    def delivered(self) -> dict[str, node_pb2.ComponentSpec]:
        parts = self.sent().components.items()
        return {name: component_spec(e.target_version, **MessageToDict(e.document)) for name, e in parts}

    # Steps.

    def step(self, policy: str = "base", *, has_free_slot: bool = True) -> StartResult:
        """Starts the node's next step as if its wave were open."""
        node, name = self.node, name_of(policy)
        own = node.assignments.revision(name, node.pinned_revision(name))
        revision = choose_revision(
            self.history(policy),
            node.pinned_revision(name),
            is_pin_aborted=bool(own and own.is_aborted),
            is_wave_open=True,
            needs_repair=False,
        )
        if build_gate(self.root.state, self.root.now_ms).find_waits(node, propose_step(node, name, revision)):
            return StartResult.NOTHING
        started = start_step(
            node, name, revision, wave=0, is_wave_by_id=True, has_free_slot=has_free_slot, now_ms=self.root.now_ms
        )
        self.submit(lambda p: write_assignment(p, self.domain, NODE, node.record, USER))
        return started

    def follow(self, after_ms: int = 0, *, is_heard: bool = True) -> StepProgress:
        self.root.now_ms += after_ms
        followed = advance_steps(
            self.root.state,
            self.domain,
            NODE,
            self.root.now_ms,
            lambda: is_heard,
            lambda *_: (),
            tracking_since_ms=self.leader_since_ms,
        )
        if followed.is_changed:
            self.submit(lambda p: write_assignment(p, self.domain, NODE, followed.record, USER))
        return followed

    def state(self, policy: str = "base") -> StepPhase | None:
        step = find_step(self.node.record, name_of(policy))
        return StepPhase(step.state) if step else None

    def policy_status(self, policy: str = "base") -> NodePolicyStatus:
        return NodePolicyStatuses.FromString(serialize_policy_statuses(self.node)).policies[name_of(policy)]


V1, V2, V3 = ({"sip": component_spec(version)} for version in ("1.0", "2.0", "3.0"))


def site_on_stable_revision(components: dict[str, node_pb2.ComponentSpec] = V1) -> AssignmentHarness:
    """Returns a site whose node runs the stable revision of "base"."""
    site = AssignmentHarness()
    site.edit(components)
    site.promote()
    site.join()
    site.report(components)
    return site


def site_during_update() -> AssignmentHarness:
    """Returns a site whose node has just started a step from `V1` to `V2`."""
    site = site_on_stable_revision()
    site.edit(V2)
    assert site.step() is StartResult.TOOK_SLOT
    return site


def restore(site: AssignmentHarness, end: int | None = None) -> list[event_pb2.Commit]:
    """Restores the commits before `end`, by default all, and returns the lost ones."""
    root, end = site.root, len(site.root.commits) if end is None else end
    lost_commits = root.commits[end:]
    root.now_ms += 1000
    root.set_back(end)
    root.continue_after_incarnation(root.identity.incarnation)
    return lost_commits
