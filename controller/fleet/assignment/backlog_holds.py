"""Decides what waits while a sync backlog or bundle is incomplete (`federation.state.backlog_holds`).

    the backlog has brought                             what waits
    a command                                           Its deliveries.
    a node's override, tags, labels, pins or placement  All updates of that node, and its jobs.
    a revision that nodes get without a step            Its components, on the nodes that it or its predecessor selects.
    any record of a staged policy or job                New steps of that rollout, except rollbacks to a revision that
                                                        is not held.

An edit of a held value is held too, and so is a move's copy. Everything else continues, including the commands that
were issued below the interrupted link. An administrator can lift the holds for selected nodes, which a `BacklogLift`
record then remembers.
"""

from collections.abc import Collection, Iterable, Iterator, Mapping
from typing import Final, NamedTuple

from controller.fleet.assignment.rules import choose_first_revision
from controller.fleet.desired.effective import NodeDeclaration
from controller.fleet.revisions.decisions import RolloutId
from controller.fleet.revisions.history import PolicyHistory
from controller.fleet.revisions.revision import Revision
from controller.fleet.rollouts.domain_rollouts import DomainRollout
from controller.fleet.state_view import StateView, committed_state, find_holds, get_authority_table
from federation.events.aspects import (
    BACKLOG_LIFT,
    COMMAND,
    DESIRED_STATE,
    EXISTENCE,
    JOB,
    NODE_ASSIGNMENT,
    NODE_SPEC,
    PLACEMENT,
    POLICY,
    POLICY_REVISION,
    ROLLOUT_DECISION_LOG,
    SITE_CLEARANCE,
)
from federation.events.identifiers import Key
from federation.state.backlog_holds import BacklogHold
from federation.writes.proposal import Proposal
from souverix.internal.v1.assignment_pb2 import BacklogLift
from souverix.v1.policy_pb2 import PolicySpec

#: The reason that users see for a held update.
AWAITS_BACKLOG: Final = "held until the rest of an incomplete sync backlog or bundle has arrived"

_NODE_ASPECTS: Final = (DESIRED_STATE, NODE_SPEC, NODE_ASSIGNMENT, PLACEMENT)


def holds_node(state_view: StateView, domain: str, subject: str, holds: Collection[BacklogHold]) -> bool:
    """Returns whether any of `holds` has not been lifted for a node ("nodes/{id}")."""
    lift = BACKLOG_LIFT.read(state_view, domain, subject) if holds else None
    return any(lift is None or hold.start_hlc > lift.last_hold_hlcs.get(hold.link, -1) for hold in holds)


def list_last_hold_hlcs(state_view: StateView) -> dict[str, int]:
    """Returns `BacklogLift.last_hold_hlcs` for a lift of all current holds."""
    holds = sorted(committed_state(state_view).backlog_holds, key=lambda hold: hold.start_hlc)
    return {hold.link: hold.start_hlc for hold in holds}


def lift_backlog_holds(proposal: Proposal, domain: str, subject: str, last_hold_hlcs: Mapping[str, int]) -> None:
    """Lifts the holds that a command's issuer knew of for a node ("nodes/{id}")."""
    if last_hold_hlcs:
        lift = BacklogLift(last_hold_hlcs=last_hold_hlcs)
        for link, hlc in (BACKLOG_LIFT.read(proposal, domain, subject) or BacklogLift()).last_hold_hlcs.items():
            lift.last_hold_hlcs[link] = max(hlc, lift.last_hold_hlcs[link])
        proposal.write(domain, subject, BACKLOG_LIFT, lift, principal=f"controller:{proposal.identity.controller}")


def is_command_held(state_view: StateView, domain: str, subject: str, node: str) -> bool:
    """Returns whether a command ("commands/{id}") is held for the node with the given ID."""
    return holds_node(state_view, domain, f"nodes/{node}", find_holds(state_view, [Key(domain, subject, COMMAND)]))


def find_node_holds(state_view: StateView, domain: str, subject: str) -> set[BacklogHold]:
    """Returns the holds that cover a node's own settings.

    A move copies the settings without their causal context, so the originals in the node's former domains count too.
    """
    state = committed_state(state_view)
    former_domains = (
        other
        for other in (state.domains_of_subject.get(subject, ()) if state.backlog_holds else ())
        if (placement := PLACEMENT.read(state_view, other, subject)) and placement.domain != other
    )
    domains = {domain, *former_domains}
    return find_holds(state_view, (Key(name, subject, aspect) for name in domains for aspect in _NODE_ASPECTS))


def is_node_held(state_view: StateView, domain: str, subject: str) -> bool:
    """Returns whether a hold that has not been lifted covers a node's own settings."""
    return holds_node(state_view, domain, subject, find_node_holds(state_view, domain, subject))


class HeldEdit(NamedTuple):
    """A held revision that nodes would get without a step."""

    policy: str
    holds: set[BacklogHold]
    #: The revision, and its predecessors back to the last one that nodes may have received.
    specs: list[PolicySpec]
    #: The ID of a staged revision, which affects only the nodes that pin it. Empty for an unstaged revision.
    pin: str = ""

    def list_components(self, node: NodeDeclaration) -> set[str]:
        """Returns the components that the edit can change on a node."""
        return {name for spec in self.specs if node.matches(spec) for name in spec.components}


def iter_held_edits(state_view: StateView, history: PolicyHistory) -> Iterator[HeldEdit]:
    """Yields a policy's held baseline, and its held staged revisions, which a new or retagged node can have pinned.

    A revision inherits the holds of the revisions that it builds on, because it repeats their values.
    """
    inherited_holds: set[BacklogHold] = set()
    specs: list[PolicySpec] = []
    for revision in reversed(history.revisions):
        holds = inherited_holds | _find_revision_holds(state_view, revision)
        specs = [revision.spec] if revision.is_stable and not holds else [*specs, revision.spec]
        if holds and (revision.is_staged or revision is history.baseline):
            yield HeldEdit(history.name, holds, specs, revision.id if revision.is_staged else "")
        if not revision.is_loser:
            inherited_holds = holds


def _find_revision_holds(state_view: StateView, revision: Revision) -> set[BacklogHold]:
    # The approval of an unstaged revision releases it to all nodes at once.
    aspects = (POLICY_REVISION,) if revision.is_staged else (POLICY_REVISION, ROLLOUT_DECISION_LOG)
    return find_holds(state_view, (Key(revision.owner, revision.rollout.subject, aspect) for aspect in aspects))


def find_rollout_holds(
    state_view: StateView, domain_rollout: DomainRollout, revisions: Iterable[RolloutId]
) -> set[BacklogHold]:
    """Returns the holds that cover a policy or job, the given revisions, or the progress and decisions upstream."""
    return find_holds(state_view, _iter_rollout_keys(state_view, domain_rollout, revisions))


def find_rollback_holds(history: PolicyHistory, edits: Iterable[HeldEdit]) -> set[BacklogHold]:
    """Returns the holds of the revision to which a policy rolls back. `edits` are the domain's held edits."""
    target = (history.name, revision.id) if (revision := choose_first_revision(history)) else None
    return {hold for edit in edits if (edit.policy, edit.pin) == target for hold in edit.holds}


def _iter_rollout_keys(
    state_view: StateView, domain_rollout: DomainRollout, revisions: Iterable[RolloutId]
) -> Iterator[Key]:
    domain, owner, subject = domain_rollout
    path = get_authority_table(state_view).get_path(domain) or ()
    yield from (Key(owner, subject, aspect) for aspect in (EXISTENCE, JOB if domain_rollout.is_job else POLICY))
    yield from map(domain_rollout.key_in, path)
    for revision in revisions:
        yield Key(owner, revision.subject, POLICY_REVISION)
        for ancestor in path:
            yield (decisions_key := revision.key_in(ancestor))
            yield Key(ancestor, decisions_key.subject, SITE_CLEARANCE)
            yield Key(ancestor, revision.local_subject, ROLLOUT_DECISION_LOG)
