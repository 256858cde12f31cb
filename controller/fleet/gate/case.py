"""The facts about one change of one node that several checks need, and the result of a check."""

import shlex
from functools import cached_property
from typing import NamedTuple

from controller.fleet.assignment.assigned import AssignedNode
from controller.fleet.assignment.redundancy_groups import GroupStatuses, GroupWait
from controller.fleet.desired.change_rules import (
    NEVER_MS,
    AllowedPeriod,
    ConstraintLevel,
    estimate_update_s,
    find_allowed_period,
    get_inherited_freezes,
)
from controller.fleet.gate.changes import PINS, Change, ChangeKind, Stage
from controller.fleet.lifecycle.stages import LifecycleStage, get_lifecycle_stage
from controller.fleet.revisions.revision import Revision
from controller.fleet.rollouts.exceptions import Restrictions, get_excepted_groups, get_restrictions
from federation.events.aspects import LIFECYCLE, LINK_STATE
from souverix.v1 import connectivity_pb2, drift_pb2, lifecycle_pb2


class Wait(NamedTuple):
    """One reason why a change waits."""

    reason: drift_pb2.WaitReason
    #: A clause for users, such as "domains/oslo is frozen: election".
    message: str
    #: The components of an edit that wait. None if the whole change does.
    components: frozenset[str] | None = None
    #: The principal who caused the wait, if known.
    author: str = ""
    #: The domain in which `author` acted. Only its viewers may see `author`.
    author_domain: str = ""
    #: The earliest time at which the wait can end by itself, in milliseconds since the epoch, or None.
    end_ms: int | None = None
    #: The command that ends the wait, if there is one.
    remedy: str = ""
    #: The partners that the change waits for, if any.
    group: GroupWait | None = None
    #: The policy whose pause this is, unless that is the change's own source.
    other_policy: str = ""


def format_rollout_command(source: str, verb: str, *options: str) -> str:
    """Returns a `rollout` command for the policy or job `source`."""
    _, owner, collection, name = source.split("/", 3)
    job_option = ["--job"] if collection == "jobs" else []
    return shlex.join(["souverixctl", "rollout", verb, f"{owner}/{name}", *job_option, *options])


class Case:
    """One change of one node at one time. `has_link` is whether the caller is connected to the node."""

    def __init__(self, node: AssignedNode, change: Change, now_ms: int, groups: GroupStatuses, *, has_link: bool):
        self.node, self.change, self.now_ms, self.groups, self.has_link = node, change, now_ms, groups, has_link
        self.node_id = node.subject.partition("/")[2]

    @cached_property
    def lifecycle(self) -> lifecycle_pb2.LifecycleState:
        """The node's recorded lifecycle state."""
        node = self.node
        return LIFECYCLE.read(node.state_view, node.domain, node.subject) or lifecycle_pb2.LifecycleState()

    @cached_property
    def lifecycle_stage(self) -> LifecycleStage:
        """The node's lifecycle stage."""
        return get_lifecycle_stage(self.lifecycle)

    @cached_property
    def connectivity_mode(self) -> int:
        """The node's recorded connectivity mode."""
        link = LINK_STATE.read(self.node.state_view, self.node.domain, self.node.subject)
        return link.mode if link else connectivity_pb2.CONNECTIVITY_MODE_UNSPECIFIED

    @cached_property
    def revision(self) -> Revision | None:
        """The revision of a policy's step, if it is known."""
        return self.node.assignments.revision(self.change.source, self.change.revision)

    @property
    def is_next_step(self) -> bool:
        """Whether the change is a policy's step that has not been recorded yet."""
        change = self.change
        return change.stage is Stage.PROPOSED and bool(change.source) and change.kind is not ChangeKind.JOB

    @cached_property
    def restrictions(self) -> Restrictions:
        """The freezes and constraints of the node and its domains, less those that an exception or emergency lifts."""
        node, change = self.node, self.change
        if change.command and change.kind in (ChangeKind.EMERGENCY, ChangeKind.DECOMMISSIONING):
            return Restrictions(get_inherited_freezes(node.state_view, node.domain, change.command.override_domain))
        candidates = (
            get_restrictions(node.state_view, node.domain, source, self.now_ms)
            for source in self._list_excepted_sources()
        )
        if excepted := [restrictions for restrictions in candidates if restrictions.has_exception]:
            return min(excepted, key=lambda restrictions: sum(len(level.freezes) for level in restrictions.levels))
        # Constraints are not rolled out in waves, so they come from the desired state, and not the assigned state.
        desired = node.desired
        if not desired.desired.HasField("constraints"):
            return Restrictions(node.assignments.constraint_levels)
        own_level = ConstraintLevel(desired.decided_by.get("constraints", ""), desired.desired.constraints)
        return Restrictions([*node.assignments.constraint_levels, own_level])

    @cached_property
    def duration_ms(self) -> int:
        """For how long the restrictions must allow changes. Only a change that is not urgent must finish in time."""
        is_urgent = self.restrictions.has_exception or self.change.kind in (
            ChangeKind.EMERGENCY,
            ChangeKind.DECOMMISSIONING,
        )
        if is_urgent or self.change.stage is Stage.STARTED or self.change.kind in PINS:
            return 1
        return estimate_update_s(self.node.report.actual) * 1000

    @cached_property
    def next_period(self) -> AllowedPeriod | None:
        """The current or next period in which the restrictions allow the change, or None if there is none."""
        return find_allowed_period(self.restrictions.levels, self.now_ms, self.duration_ms)

    @property
    def closing_ms(self) -> int | None:
        """The time from which `next_period` is too short for the change, or None if there is no such time."""
        period = self.next_period if self.restrictions.levels else None
        return period.end_ms - self.duration_ms + 1 if period and period.end_ms != NEVER_MS else None

    def format_rollout_command(self, verb: str, *options: str, source: str = "") -> str:
        """Returns a `rollout` command for `source`, or for the change's policy or job. Empty if there is none."""
        source = source or self.change.source or self._find_edited_policy()
        return source and format_rollout_command(source, verb, *options)

    def format_override_command(self, group: str = "") -> str:
        """Returns the command that lifts the limit of `group`, or else the freezes and constraints.

        An exception replaces the domain's earlier one, so the command repeats what is already lifted.
        """
        node = self.node
        if self.change.kind is ChangeKind.COMMAND and not group:
            return self._format_emergency_restart()
        if not (source := self.change.source or self._find_edited_policy()):
            return ""
        groups = {*get_excepted_groups(node.state_view, node.domain, source, self.now_ms), group} - {""}
        options = [] if node.domain == source.split("/")[1] else ["--in", node.domain]
        for name in sorted(groups):
            options += ["--group", name]
        if groups and (not group or self.restrictions.has_exception):
            options.append("--lift-freezes")
        return self.format_rollout_command("override", *options, "--reason", "REASON", source=source)

    def _format_emergency_restart(self) -> str:
        """Returns the commands that replace a restart with an emergency. Without the first, it would run twice.

        The result is empty for a script, whose arguments a status must not repeat.
        """
        if (command := self.change.command) is None or not command.action.HasField("restart"):
            return ""
        component = command.action.restart.component
        cancel = ["cancel", command.command_id, "--node", self.node_id]
        restart = ["restart", self.node_id, *(["--component", component] if component else [])]
        restart += ["--override-constraints", "REASON"]
        return " && ".join(shlex.join(["souverixctl", "command", *words]) for words in (cancel, restart))

    def _find_edited_policy(self) -> str:
        """Returns the unstaged policy that declares an edit's components, if only one does."""
        node, names = self.node, self.change.components if self.change.kind is ChangeKind.EDIT else None
        unapplied_names = node.unapplied_components().intersection(names) if names else set()
        policies = [
            policy.name
            for policy in node.effective.policies
            if policy.name not in node.assignments.staged and not unapplied_names.isdisjoint(policy.spec.components)
        ]
        return policies[0] if len(policies) == 1 else ""

    def _list_excepted_sources(self) -> list[str]:
        """Returns the policies and jobs whose exception would cover the change.

        The edits of an unstaged policy have no step. Its exception covers the components that it can change.
        """
        node, change = self.node, self.change
        sources = [change.source] if change.source in node.assignments.exception_end_times_ms else []
        if change.components and (change.kind is ChangeKind.EDIT or change.stage is Stage.STARTED):
            sources += (
                policy
                for policy in node.assignments.list_excepted_policies(self.now_ms)
                if node.list_policy_components(policy).issuperset(change.components)
            )
        return sources
