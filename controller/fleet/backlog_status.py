"""Describes what a controller's backlog holds delay (`controller/fleet/assignment/backlog_holds.py`)."""

from collections import defaultdict
from collections.abc import Collection, Iterator
from typing import Final

from controller.fleet.assignment.assigned import AssignedNode, Assignments
from controller.fleet.assignment.backlog_holds import find_rollout_holds, holds_node, is_node_held
from controller.fleet.assignment.restore_holds import describe_spec_change
from controller.fleet.commands.cancellations import read_cancellations
from controller.fleet.commands.delivery import DeliveryTarget
from controller.fleet.commands.messages import get_delivery
from controller.fleet.rollouts.domain_rollouts import DomainRollout, domain_rollouts_in
from controller.fleet.rollouts.jobs import read_job
from controller.fleet.state_view import exists, find_holds, summarize_names
from federation.events.aspects import COMMAND
from federation.events.identifiers import Key, Lane
from federation.state.backlog_holds import BacklogHold, count_missing_events
from federation.state.state import FederationState
from souverix.formatting import format_count
from souverix.v1 import command_pb2, node_pb2

#: Maximum number of names in a description.
MAX_LISTED_NAMES: Final = 3

#: After a restore, even a delivery that was never sent counts as dispatched.
_OPEN_STATES: Final = (command_pb2.DELIVERY_STATE_PENDING, command_pb2.DELIVERY_STATE_DISPATCHED)


class HeldWork:
    """The commands, rollouts and edits that are held in one domain. Create a new instance after every commit."""

    def __init__(self, state: FederationState, domain: str) -> None:
        self._state, self._domain = state, domain
        self._assignments = Assignments(state, domain)
        #: The names of the held commands, by node ID.
        self._commands: dict[str, list[str]] = defaultdict(list)
        for subject in state.table.commands.list_unfinished(domain):
            for node in self._iter_waiting_nodes(subject):
                self._commands[node].append(subject)
        #: The holds of each held rollout, by the name of its policy or job.
        self._rollouts = {
            rollout.name: holds for rollout in domain_rollouts_in(state, domain) if (holds := self._find_holds(rollout))
        }

    def iter_names(self) -> Iterator[str | None]:
        """Yields the names of the commands, policies, jobs and nodes whose changes wait, and None after every node."""
        state, domain = self._state, self._domain
        yield from {name for names in self._commands.values() for name in names}
        edits, rollouts = self._assignments.get_held_edits(), list(self._rollouts)
        may_hold_settings = _has_held_state(state)  # In any domain, because a hold follows a node that moves.
        for subject in list(state.iter_subjects(domain, "nodes")):
            if not (edits or rollouts or may_hold_settings):
                return
            if exists(state, domain, subject):
                node = self._assignments.read_node(subject)
                names = {edit.policy for edit in edits if node.list_held_components(edit)}
                names.update(name for name in rollouts if self._holds_rollout(name, node))
                edits = [edit for edit in edits if edit.policy not in names]
                rollouts = [name for name in rollouts if name not in names]
                yield from names
                if is_node_held(state, domain, subject):
                    yield subject
            yield None

    def describe_lift(self, node_id: str) -> str:
        """Describes what lifting the holds would change on a node, or returns an empty string if nothing is held."""
        node = self._assignments.read_node(f"nodes/{node_id}")
        specs, held_names = node.effective.desired.components, node.find_backlog_held_components()
        changes = [
            describe_spec_change(node.report.component(name) or node_pb2.ComponentState(name=name), specs[name])
            for name in sorted(held_names & node.unapplied_components())
        ]
        released = self._commands.get(node_id, []) + [
            f"the rollout of {name}" for name in self._rollouts if self._holds_rollout(name, node)
        ]
        if not released:
            return " and ".join(changes)
        summary = summarize_names(released, MAX_LISTED_NAMES)
        return f"{' and '.join(changes) or 'no component yet'}, and releases {summary}"

    def _holds_rollout(self, name: str, node: AssignedNode) -> bool:
        is_done = name in self._assignments.staged and node.holds_target(name)
        return not is_done and holds_node(self._state, self._domain, node.subject, self._rollouts[name])

    def _iter_waiting_nodes(self, subject: str) -> Iterator[str]:
        state, domain = self._state, self._domain
        holds = find_holds(state, [Key(domain, subject, COMMAND)])
        if not holds or (cancellations := read_cancellations(state, domain, subject)).for_all is not None:
            return
        record = COMMAND.require(state, domain, subject)
        for node in set(record.nodes) - cancellations.nodes:
            delivery = get_delivery(state, DeliveryTarget(domain, record.command_id, node))
            is_open = delivery is None or delivery.state in _OPEN_STATES
            if is_open and holds_node(state, domain, f"nodes/{node}", holds):
                yield node

    def _find_holds(self, rollout: DomainRollout) -> set[BacklogHold]:
        if history := self._assignments.staged.get(rollout.name):
            return find_rollout_holds(self._state, rollout, (revision.rollout for revision in history.revisions))
        job = read_job(self._state, rollout.name, self._domain) if rollout.is_job else None
        return find_rollout_holds(self._state, rollout, [job.rollout]) if job else set()


def scan_held_work(state: FederationState) -> Iterator[str | None]:
    """Yields `HeldWork.iter_names` for all domains that this controller serves. The caller may pause at every None."""
    for domain in sorted(state.authority.find_domains_represented_by(state.controller)) if state.backlog_holds else ():
        yield from HeldWork(state, domain).iter_names()
        yield None


def describe_holds(state: FederationState, names: Collection[str]) -> str:
    """Describes the `names` from `scan_held_work` and the missing data. The result is empty if nothing is held."""
    commands, nodes = (sorted(name for name in names if name.startswith(kind)) for kind in ("commands/", "nodes/"))
    held = []
    if commands:
        held.append(f"{format_count(len(commands), 'command')} ({summarize_names(commands, MAX_LISTED_NAMES)})")
    if changed := sorted({*names} - {*commands, *nodes}) + nodes:
        held.append(f"the changes to {summarize_names(changed, MAX_LISTED_NAMES)}")
    if not (held and state.backlog_holds):
        return ""
    event_count = count_missing_events(state.backlog_holds, state.received)
    missing = [format_count(event_count, "event")] if event_count else []
    if any(hold.awaits_volumes for hold in state.backlog_holds):
        missing.append("some volumes of a bundle")
    return f"holds {', and '.join(held)}, because it still lacks {' and '.join(missing)}"


def _has_held_state(state: FederationState) -> bool:
    return any(
        stream.lane is Lane.STATE and state.received(stream) >= span[0]
        for hold in state.backlog_holds
        for stream, span in hold.spans.items()
    )
