"""Warns the operators of a manually synced site before its autonomy restrictions apply."""

from collections.abc import Iterator
from datetime import UTC, datetime

from controller.features.attention.conditions import Condition
from controller.features.attention.probe import Cadence, ProbeContext, probe
from controller.features.attention.probes.links import CONTROLLER_SYNC_DEBT
from controller.fleet.attention.rules import Severity
from controller.sync.autonomy import find_restriction_start_ms
from controller.sync.strategy import get_effective_sync_strategy
from souverix.v1 import authority_pb2

#: The last part of the planned absence, during which the warning is shown. A site that syncs on time never reaches it.
NOTICE_FRACTION = 0.25


@probe(leader_only=True, cadence=Cadence.SLOW)
def probe_autonomy(context: ProbeContext) -> Iterator[Condition]:
    """Yields a condition if this controller is restricted, or soon will be. Other sync modes report a link outage."""
    strategy = get_effective_sync_strategy(context.replica)
    if strategy.mode != authority_pb2.SYNC_MODE_MANUAL:
        return
    start_ms = find_restriction_start_ms(context.replica)
    if start_ms is None or context.now_ms < start_ms - NOTICE_FRACTION * strategy.planned_absence_s * 1000:
        return
    if context.now_ms > start_ms:
        severity, when = Severity.HIGH, "now apply"
    else:
        start = datetime.fromtimestamp(start_ms / 1000, UTC)
        severity, when = Severity.MEDIUM, f"will apply from {start:%Y-%m-%d %H:%M} UTC"
    yield Condition(
        CONTROLLER_SYNC_DEBT,
        context.domain,
        f"controllers/{context.controller}",
        severity,
        context.now_ms,
        f"the autonomy restrictions of {context.domain} {when}, because it has no recent data from its parent; sync, "
        "or import a new bundle",
        f"souverixctl describe domain {context.domain}",
    )
