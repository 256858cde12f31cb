"""Partition step, second half: the link is restored and both sides converge."""

from __future__ import annotations

from collections.abc import Sequence

from souverix.v1 import conflict_pb2, policy_pb2
from tools.lab.display import duration
from tools.tour.partition import COMPONENT, POLICY, channel_of
from tools.tour.questions import document_of, fetch_conflicts, fetch_node, fetch_policy
from tools.tour.stage import GLOBAL, REAL_NODE, REGION_A, ZONE_A1, CheckResult, TourEnvironment, expect

#: Domains that must agree on the zone's policy.
PATH = (ZONE_A1, REGION_A, GLOBAL)


async def heal_and_converge(stage: TourEnvironment) -> str:
    """Restores the link, and waits until all controllers have the same values and the conflict is recorded."""
    stage.heal()
    stage.display.happened("reconnected the zone")
    policies, took_s = await stage.until("waiting for the policy to converge", lambda: _agreed(stage))
    winner = policies[0]
    stage.display.happened(f"{', '.join(PATH)} converged on channel {channel_of(winner)}", took_s)
    conflict, recorded_s = await stage.until(
        f"waiting for the conflict record to reach {GLOBAL}", lambda: _open_conflict(stage)
    )
    stage.display.happened(f"{conflict.name} is recorded and visible at {GLOBAL}", recorded_s)
    _show_conflict(stage, conflict)
    values = conflict.values
    expect(len(values) == 2, f"expected 2 values in the conflict record, found {len(values)}")
    expect(
        values[0].winner and values[0].controller == winner.last_controller,
        f"the conflict winner is {values[0].controller}, but the policy was written by {winner.last_controller}",
    )
    expect(
        conflict.win_reason == conflict_pb2.WIN_REASON_LATER_WRITE,
        f"expected last-write-wins, but the value won because {conflict.win_explanation}",
    )
    stage.display.happened(f"channel {channel_of(winner)} won because {conflict.win_explanation}")
    unconfirmed = {s.controller: s.unconfirmed for s in values}
    region, zone = (stage.federation.plan(d).controller for d in (REGION_A, ZONE_A1))
    expect(
        unconfirmed == {region: True, zone: False},
        f"expected only the region's write to be unconfirmed, got {unconfirmed}",
    )
    node = await fetch_node(stage.client(GLOBAL), REAL_NODE)
    expect(
        COMPONENT in node.desired_state.components,
        f"the desired state set during the partition has not reached {GLOBAL}",
    )
    return f"converged {duration(took_s)} after reconnecting; conflict recorded"


async def _agreed(stage: TourEnvironment) -> CheckResult[Sequence[policy_pb2.Policy]]:
    """The policy in each domain, once all have the same etag and show the conflict."""
    policies = [await fetch_policy(stage.client(domain), POLICY) for domain in PATH]
    same = len({policy.etag for policy in policies}) == 1
    marked = all(policy.conflicted_aspects for policy in policies)
    seen = ", ".join(
        f"{domain}: channel {channel_of(policy)} {' (conflict)' if policy.conflicted_aspects else ''}"
        for domain, policy in zip(PATH, policies, strict=True)
    )
    return CheckResult(seen, policies if same and marked else None)


async def _open_conflict(stage: TourEnvironment) -> CheckResult[conflict_pb2.Conflict]:
    conflicts = await fetch_conflicts(stage.client(GLOBAL), ZONE_A1)
    return CheckResult(f"{len(conflicts)} open conflicts at {GLOBAL}", conflicts[0] if conflicts else None)


def _show_conflict(stage: TourEnvironment, conflict: conflict_pb2.Conflict) -> None:
    rows = []
    for candidate in conflict.values:
        channel = document_of(candidate.value)["components"][COMPONENT]["configuration"]["radio"]["channel"]
        rows.append(
            (
                "winner" if candidate.winner else "loser",
                f"channel {channel:g}",
                f"{candidate.controller}:{candidate.sequence}",
                candidate.principal,
                "unconfirmed" if candidate.unconfirmed else "authoritative",
            )
        )
    stage.display.table(("", "VALUE", "EVENT", "USER", "STATUS"), rows)
