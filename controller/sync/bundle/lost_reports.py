"""Detects that a restored site's bundle says nothing about the nodes that the site has lost.

Upstream controllers date a site's data from before its restore until the recovery ends. An administrator can end the
recovery early by confirming the membership, so the site must then state that date itself.
"""

from controller.fleet.twin.progress import find_last_write_ms
from controller.replica.node_rules import get_current_freshness
from controller.replica.replica import Replica
from federation.events.codec import stream_from_message
from federation.events.identifiers import Lane
from federation.state.recovery import rollback_record_key
from souverix.internal.v1.bundle_pb2 import LedgerPeer
from souverix.trust.principals import is_member


def find_last_complete_ms(replica: Replica, parent: str) -> int | None:
    """Returns the Unix time up to which a site has its own node records, or None if it is not missing any.

    `parent` is the ID of the parent's controller.
    """
    state, domain = replica.state, replica.config.controller.domain
    write = state.winner(rollback_record_key(domain, state.controller))
    if write is None or not (is_member(write.principal) and write.body().HasField("start_time")):
        return None
    restore, freshness = write.body(), get_current_freshness(replica)
    parent_domain = state.authority.find_domain_served_by(parent) or ""
    heard_ms = max(freshness.get_last_bundle_ms(parent), freshness.as_of_ms(parent_domain) or 0)
    if heard_ms >= restore.start_time.ToMilliseconds() and not _has_more_reports(replica, parent):
        return None
    return find_last_write_ms(state, state.controller, freshness.now_ms, before_restores=[restore])


def _has_more_reports(replica: Replica, parent: str) -> bool:
    """Returns whether the parent's last bundle listed reports of this controller that it did not return."""
    state = replica.state
    for position in (replica.get_bundle_history(parent) or LedgerPeer()).held:
        stream = stream_from_message(position.stream)
        if stream.origin.controller == state.controller and stream.lane is Lane.STATE and state.limit(stream) is None:
            progress = state.streams.get(stream)
            if position.sequence > (progress.received if progress else 0):
                return True
    return False
