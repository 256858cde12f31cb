"""Determines whether a controller is currently restricted by its autonomy flags.

The flags apply only during an unplanned disconnection. A controller that is between scheduled syncs is not restricted.
"""

import time
from collections.abc import Iterable

from controller.fleet.twin.hops import Hop, recorded_link
from controller.replica.node_rules import get_current_freshness
from controller.replica.replica import Replica
from controller.sync.bundle.ledger import BUNDLES_DIRECTORY, BundleLedger
from controller.sync.strategy import get_effective_sync_strategy
from federation.rules.authority import AutonomyPermission


def is_autonomy_restricted(replica: Replica, permissions: Iterable[AutonomyPermission] = AutonomyPermission) -> bool:
    """Returns whether this controller is unexpectedly disconnected from its parent and lacks any of `permissions`."""
    start_ms = find_restriction_start_ms(replica, permissions)
    return start_ms is not None and get_current_freshness(replica).now_ms > start_ms


def find_restriction_start_ms(
    replica: Replica, permissions: Iterable[AutonomyPermission] = AutonomyPermission
) -> int | None:
    """Returns the time after which this controller is restricted unless it syncs, in milliseconds since the epoch.

    Returns None if the controller is connected or has all `permissions`, and 0 if no disconnection is planned.
    """
    config, table = replica.config, replica.state.authority
    record = table.records.get(config.controller.domain)
    if record is None or not record.parent:
        return None
    if all(getattr(record.autonomy, permission.value) for permission in permissions):
        return None
    parent = next(iter(table.controllers_on_path(record.parent)), "")
    live_view = replica.live_view(time.monotonic())
    if live_view is not None and live_view.reach.link_up(parent):
        return None
    planned_absence_s = get_effective_sync_strategy(replica).planned_absence_s
    if not planned_absence_s:
        return 0
    freshness = get_current_freshness(replica)
    hop = Hop(config.controller.id, parent, record.domain)
    ledger_entry = BundleLedger(config.controller.data_dir / BUNDLES_DIRECTORY).peer(parent)
    is_unreachable = freshness.unreachable_since_ms(record.parent) is not None
    last_contact_ms = max(
        (freshness.as_of_ms(record.parent) or 0) if is_unreachable else 0,
        recorded_link(replica.state, hop).last_heard_time.ToMilliseconds(),
        # Use the creation time rather than the import time, because an old bundle can be imported repeatedly.
        ledger_entry.imported_create_time.ToMilliseconds() if ledger_entry is not None else 0,
    )
    return last_contact_ms + int(planned_absence_s * 1000)
