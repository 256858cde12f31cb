"""Finds what a node's drift goes back to. Times are milliseconds since the epoch."""

from __future__ import annotations

from typing import NamedTuple

from controller.fleet.facts import Facts, effective_ms
from controller.fleet.twin.compliance import is_policy, sources_of, sources_of_files
from controller.fleet.twin.configuration_drift import FieldDifference
from controller.fleet.twin.drift import NodeDrift
from controller.fleet.twin.drift_waivers import CONFIGURATION_FIELD, POLICY_FIELD
from controller.fleet.twin.effective import GovernedField, policy_to_follow
from controller.fleet.twin.sources import contributions_by_key
from souverix.v1 import drift_pb2


class Onset(NamedTuple):
    """The declarations that decide the differing fields. Others do not affect the drift."""

    #: When the last of the policies among them was written, or a measured date left its limit. None: there is none.
    policies_ms: int | None
    #: Whether the node's own desired state is among them, or one of its layers.
    is_own: bool


def onset_of(facts: Facts, subject: str, drift: NodeDrift) -> Onset:
    """Returns what the drift of a node goes back to."""
    effective, outside = drift.effective, values_outside(drift)
    differing = {each.field for each in drift.objects}
    deciding = set()
    for field, steps in effective.steps.items():
        if field == GovernedField(CONFIGURATION_FIELD):
            paths = [e.detail.path for e in drift.objects if isinstance(e.detail, FieldDifference)]
            by_key = contributions_by_key(steps) if paths and len(steps) > 1 else {}
            deciding |= {by_key.get(path, steps[-1]).source for path in paths}
        elif str(field) in differing:
            # Nodes report only the hash of another component's configuration, so any of its keys may differ.
            deciding |= sources_of(effective, field)
    for name in differing & drift.files.keys():
        deciding |= sources_of_files(effective, drift.files[name])
    if POLICY_FIELD in differing and (followed := policy_to_follow(effective)) is not None:
        deciding.add(followed.name)
    deciding.update(each.policy for each in outside)
    times_ms = [
        effective_ms(facts, policy.key, write)
        for policy in effective.policies
        if policy.name in deciding and (write := facts.winner(policy.key)) is not None
    ]
    times_ms += [each.since_time.ToMilliseconds() for each in outside]
    return Onset(max(times_ms, default=None), not all(map(is_policy, deciding)))


def values_outside(drift: NodeDrift) -> list[drift_pb2.ValueDrift]:
    """Returns the measured values that are outside of their limits."""
    return [each.detail for each in drift.objects if isinstance(each.detail, drift_pb2.ValueDrift)]
