"""Decides whether a controller is bound by the flags of its autonomy now (docs/decisions/0124)."""

from __future__ import annotations

import time
from collections.abc import Iterable

from controller.fleet.twin.hops import Hop, recorded_link
from controller.replica.node_rules import current_freshness
from controller.replica.replica import Replica
from controller.sync.bundle.ledger import BUNDLES_DIRECTORY, Ledger
from controller.sync.strategy import strategy_of
from federation.rules.authority import AutonomyPermission


def is_bound(
    replica: Replica, permissions: Iterable[AutonomyPermission] = AutonomyPermission
) -> bool:
    """Tells whether this controller lacks one of some flags, cannot reach its parent, and is not on time."""
    config, table = replica.config, replica.state.authority
    record = table.records.get(config.controller.domain)
    if record is None or not record.parent:
        return False
    if all(getattr(record.autonomy, each.value) for each in permissions):
        return False
    parent = next(iter(table.controllers_above(record.parent)), "")
    live_view = replica.live_view(time.monotonic())
    if live_view is not None and live_view.reach.link_up(parent):
        return False
    planned_absence_s = strategy_of(replica).planned_absence_s
    if not planned_absence_s:
        return True
    freshness = current_freshness(replica)
    hop = Hop(config.controller.id, parent, record.domain)
    bundles = Ledger(config.controller.data_dir / BUNDLES_DIRECTORY).peer(parent)
    contact_ms = max(
        freshness.unreachable_since_ms(record.parent) or 0,
        recorded_link(replica.state, hop).last_heard_time.ToMilliseconds(),
        # When it was made, and not when it was imported: an old bundle can be imported again and again.
        bundles.imported_create_time.ToMilliseconds() if bundles is not None else 0,
    )
    return (freshness.now_ms - contact_ms) / 1000 > planned_absence_s
