"""Tests setting a domain's conflict strategy, and its effect."""

import time
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from federation.events.clock import ms_to_hlc
from souverix.v1 import conflict_pb2, domain_pb2, policy_pb2
from tests.unit.controller.features.conflicts.conflicting_pair import POLICY, ConflictingPair, run_conflicting_pair
from tests.unit.controller.harness import Controller, as_caller
from tests.unit.controller.unlinked_federation import run_unlinked_federation
from tools.lab.waiting import until

pytestmark = pytest.mark.federation

LAST_WRITE_WINS = domain_pb2.CONFLICT_STRATEGY_LAST_WRITE_WINS
MASTER_WINS = domain_pb2.CONFLICT_STRATEGY_MASTER_WINS
ZONE = POLICY.domain


@pytest.fixture
async def pair(tmp_path: Path) -> AsyncIterator[ConflictingPair]:
    async with run_unlinked_federation(tmp_path) as federation:
        yield await run_conflicting_pair(federation)


async def update(at: Controller, *mask: str, **spec: Any) -> domain_pb2.Domain:
    request = domain_pb2.UpdateDomainRequest(domain={"name": f"domains/{ZONE}", "spec": spec})
    request.update_mask.paths.extend(mask)
    updated: domain_pb2.Domain = (await at.api.update_domain(request, as_caller())).domain
    return updated


async def disagree(pair: ConflictingPair) -> conflict_pb2.Conflict:
    """Writes at the zone, and then at the root under autonomy. Returns the recorded conflict."""
    top, zone, hlc = pair.root, pair.zone, ms_to_hlc(time.time_ns() // 1_000_000)
    await top.receive_from(zone)
    await zone.write(POLICY, policy_pb2.PolicySpec(version="zone"), hlc=hlc)
    await top.write(POLICY, policy_pb2.PolicySpec(version="top"), hlc=hlc + 1, unconfirmed=True)
    await zone.receive_from(top)
    [audit] = await until(lambda: zone.audited("conflict.recorded"), "the record")
    conflict = await pair.get(zone, f"conflicts/{audit.details['conflict']}")
    assert audit.details["why"] == conflict.win_explanation
    return conflict


@pytest.mark.parametrize(("asked", "given"), [(None, LAST_WRITE_WINS), (MASTER_WINS, MASTER_WINS)])
async def test_new_domain_defaults_to_last_write_wins(
    pair: ConflictingPair, asked: domain_pb2.ConflictStrategy | None, given: domain_pb2.ConflictStrategy
) -> None:
    spec = domain_pb2.DomainSpec(parent=ZONE, conflict_strategy=asked)
    request = domain_pb2.CreateDomainRequest(domain_id="lab", spec=spec)
    made = (await pair.zone.api.create_domain(request, as_caller())).domain
    assert made.spec.conflict_strategy == made.effective_conflict_strategy == given


async def test_update_without_a_strategy_preserves_it(pair: ConflictingPair) -> None:
    changed = await update(pair.zone, "spec", display_name="Zone")
    assert changed.effective_conflict_strategy == LAST_WRITE_WINS


@pytest.mark.parametrize(
    ("strategy", "winner", "why"),
    [
        (LAST_WRITE_WINS, "top", conflict_pb2.WIN_REASON_LATER_WRITE),
        (MASTER_WINS, "zone", conflict_pb2.WIN_REASON_MASTER_WINS),
    ],
)
async def test_conflict_reports_its_win_reason_even_after_resolution(
    pair: ConflictingPair, strategy: domain_pb2.ConflictStrategy, winner: str, why: conflict_pb2.WinReason
) -> None:
    await update(pair.zone, conflict_strategy=strategy)
    conflict = await disagree(pair)
    await pair.zone.write(POLICY, policy_pb2.PolicySpec(version="agreed"))
    over = await pair.get(pair.zone, conflict.name)
    assert over.state == conflict_pb2.CONFLICT_STATE_RESOLVED
    for other_conflict in (conflict, over):
        assert (other_conflict.values[0].value["version"], other_conflict.win_reason) == (winner, why)
