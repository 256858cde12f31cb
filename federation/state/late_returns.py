"""Decides whether a child may return lost events that a key retirement has missed.

A restored controller ends its recovery without waiting for its children, and may then retire its key. A child that
reconnects later can have the only copy of events beyond the key's final positions, such as a revocation. Those events
are indistinguishable from forgeries with a leaked old key, so only their writer accepts them, and only briefly. The
writer then raises the final positions (`federation.writes.key_change`).
"""

from federation.events.identifiers import Lane, StreamId
from federation.events.incarnations import get_restore_time_ms, is_restored
from federation.state.state import FederationState

#: How long children may return such events, counted from the restore or the retirement, whichever was first.
RETURN_PERIOD_MS = 30 * 24 * 60 * 60 * 1000


def may_child_return(state: FederationState, incarnation: str, stream: StreamId, key_id: str, wall_ms: int) -> bool:
    """Returns whether this controller, now in `incarnation`, accepts events of `stream` despite a key's retirement."""
    keys, controller, origin = state.keys, state.controller, stream.origin
    domain = keys.find_domain(controller) or ""
    retire_time_ms = keys.get_retire_time_ms(controller, domain, key_id)
    return (
        retire_time_ms is not None
        and stream.lane is not Lane.AUDIT  # Children never receive these events.
        and origin.controller == controller
        and origin.incarnation < incarnation
        and origin.incarnation <= keys.list_retiring_incarnations(controller, domain, key_id)[0]
        and is_restored(incarnation)
        and not keys.is_revoked(controller, domain, key_id, state.authority)
        and abs(wall_ms - retire_time_ms) < RETURN_PERIOD_MS
        and abs(wall_ms - get_restore_time_ms(incarnation)) < RETURN_PERIOD_MS
    )
