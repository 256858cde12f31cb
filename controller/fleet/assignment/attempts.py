"""Decides when a controller brakes a policy without a rollout strategy, which has no steps and no failure limit.

A controller engages a brake (`revisions/brakes.py`) once a change has failed on `MIN_FAILURES` of its nodes, and on
most of those that have tried it. The nodes' reports are the only evidence.

A component has one merged spec, so its change is *attributed* to the newest unstaged revision that affects the spec.
For example, one policy sets sip 2.0, and a later edit of another policy makes sip crash. The second policy is braked.
A new revision of either policy is a new change, so a fix is offered whichever policy was at fault.

    the component's latest update, to its assigned spec                       counts as
    has succeeded or is in progress                                           tried
    waits for the component's hook, or belongs to a rollout step              nothing
    has failed, or is rolling back                                            failed
    ... but the component was down before                                     nothing
    ... but before the revision took effect, or before the last retry         nothing
    ... but the node's override for the component is newer than either        nothing
"""

from collections.abc import Collection, Iterator, Mapping
from typing import Final, NamedTuple

from controller.fleet.assignment.assigned import AssignedNode
from controller.fleet.assignment.evidence import is_applying, is_down
from controller.fleet.assignment.report import LatestReport, compute_spec_digest, matches
from controller.fleet.assignment.unstaged import list_other_specs
from controller.fleet.connectivity.spectrum import Mode
from controller.fleet.revisions.brakes import Brake
from federation.events.aspects import ACTUAL_STATE, DESIRED_STATE, LINK_STATE
from federation.events.clock import hlc_to_ms
from federation.events.identifiers import Key
from souverix.v1 import node_pb2

#: The number of nodes on which a change must fail. A single failure says more about the node than about the change.
MIN_FAILURES: Final = 2

_FAILED_STATES: Final = frozenset(
    {
        node_pb2.UPDATE_STATE_ROLLING_BACK,
        node_pb2.UPDATE_STATE_ROLLED_BACK,
        node_pb2.UPDATE_STATE_FAILED,
        node_pb2.UPDATE_STATE_STUCK,
    }
)


class Attempt(NamedTuple):
    """One node's attempt at the change of one component."""

    brake: Brake
    component: str
    has_failed: bool


def has_failed_widely(failed_count: int, other_count: int) -> bool:
    """Returns whether a change must be braked, given how many nodes have tried it with and without a failure."""
    return failed_count >= MIN_FAILURES and failed_count > other_count


def has_failed_edit(report: LatestReport) -> bool:
    """Returns whether the latest update of some component has failed outside a rollout step."""
    return any(
        update.state in _FAILED_STATES and not update.attempt
        for state in report.actual.components
        for update in state.updates[:1]
    )


def find_attributed_policy(node: AssignedNode, name: str, pins: Mapping[str, str]) -> str:
    """Returns the unstaged policy to which the change of a component is attributed, or an empty string.

    `pins` are the revisions that the node is about to get instead of its pinned ones.
    """
    histories = node.assignments.histories
    candidates = sorted(
        (history.baseline.time_ms, policy)
        for policy, history in histories.items()
        if history.baseline and node.pinned_revision(policy) == history.baseline.id
    )
    return next((policy for _, policy in reversed(candidates) if list_other_specs(node, policy, name, pins)), "")


def iter_attempts(node: AssignedNode, down_before: Collection[str]) -> Iterator[Attempt]:
    """Yields a node's attempts that count for a brake which is not engaged.

    `down_before` are the components that were down when their latest update started.
    """
    specs = node.effective.desired.components
    for state in node.report.actual.components:
        if not state.updates or state.name not in specs or (update := state.updates[0]).attempt:
            continue
        expected = node.report.expected_state(state.name, specs[state.name])
        is_postponed = update.state == node_pb2.UPDATE_STATE_STAGING and state.drain.reason
        if expected is None or is_postponed or not matches(expected, update.version, update.config_hash):
            continue
        brake = node.assignments.brakes.get(find_attributed_policy(node, state.name, {}))
        if brake is None or brake.engaged_ms is not None:
            continue
        # A component that has reached its spec before is only being repaired or restarted.
        has_reached_spec = state.applied_spec_digest == compute_spec_digest(specs[state.name])
        if update.state not in _FAILED_STATES or has_reached_spec:
            yield Attempt(brake, state.name, has_failed=False)
        elif state.name not in down_before and _is_failure_of(node, state.name, update, brake):
            yield Attempt(brake, state.name, has_failed=True)


def _is_failure_of(node: AssignedNode, name: str, update: node_pb2.ComponentUpdate, brake: Brake) -> bool:
    """Returns whether an update has failed since the brake's start, and was not caused by an override."""
    view, failure_ms = node.state_view, update.update_time.ToMilliseconds()
    if (report := view.winner(Key(node.domain, node.subject, ACTUAL_STATE))) is not None:
        receipt_ms, link = hlc_to_ms(report.hlc), LINK_STATE.read(view, node.domain, node.subject)
        offset_ms = receipt_ms - report.body().report_time.ToMilliseconds()
        # A replayed report looks like a clock that is behind, and must not revive a failure from before a retry.
        is_live = link is not None and link.mode == Mode.LIVE.value and link.since.ToMilliseconds() < receipt_ms
        failure_ms += offset_ms if is_live or not brake.follows_retry else min(offset_ms, 0)
    if name in node.declaration.override.components:
        override = view.winner(Key(node.domain, node.subject, DESIRED_STATE))
        if override is not None and hlc_to_ms(override.hlc) > brake.start_ms:
            return False
    return failure_ms >= brake.start_ms


class _Health(NamedTuple):
    #: Identifies the component's latest update by its start time, in nanoseconds since the epoch.
    update_start_ns: int
    was_down_before_update: bool
    is_down: bool


class EarlierHealth:
    """Remembers which components were down when their latest update started, because a report does not say so.

    Healthy nodes take no memory. An update that had started before the first call to `observe` counts as one of a
    working component.
    """

    def __init__(self) -> None:
        self._components: dict[str, dict[str, _Health]] = {}

    def observe(self, subject: str, report: LatestReport) -> None:
        """Processes the next report of a node ("nodes/{id}")."""
        previous_components, components = self._components.pop(subject, {}), {}
        for state in report.actual.components:
            is_now_down = is_down(report, state.name) and not is_applying(report, state.name)
            if (previous := previous_components.get(state.name)) is None and not is_now_down:
                continue
            start_ns = state.updates[0].start_time.ToNanoseconds() if state.updates else 0
            was_down = previous is not None and (
                previous.was_down_before_update if previous.update_start_ns == start_ns else previous.is_down
            )
            if was_down or is_now_down:
                components[state.name] = _Health(start_ns, was_down, is_now_down)
        if components:
            self._components[subject] = components

    def list_down_before(self, subject: str) -> list[str]:
        """Returns the components of a node that were down when their latest update started."""
        return [name for name, health in self._components.get(subject, {}).items() if health.was_down_before_update]
