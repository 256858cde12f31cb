"""Lists the writes that other controllers signed on behalf of a controller, and that its revocation cannot void."""

from collections.abc import Mapping
from contextlib import aclosing

from controller.auth.authorizer import DomainVisibility
from controller.features.audit.query import is_via_controller
from controller.features.audit.reading import AuditReader
from controller.fleet.state_view import get_resource_name
from controller.replica.replica import Replica
from controller.scheduling.sliced_scan import iter_in_slices
from federation.events.clock import hlc_to_ms
from federation.events.identifiers import StreamId
from federation.state.copies import find_void_copies, iter_subjects_with_copies
from federation.writes.stream_revocation import Position
from souverix.v1 import audit_pb2
from souverix.v1.signing_key_pb2 import SurvivingWrites

#: Limits that keep the search from delaying the revocation, and its response small.
MAX_SCANNED_ENTRIES = 2_000
MAX_LISTED_WRITES = 100
MAX_DESCRIPTION_CHARS = 512


async def list_surviving_writes(
    replica: Replica,
    controller: str,
    since_ms: int,
    cut_positions: Mapping[StreamId, Position],
    is_visible: DomainVisibility,
) -> SurvivingWrites:
    """Lists the copies of a controller's events after `cut_positions`, and its forwarded requests since `since_ms`.

    Only the domains selected by `is_visible` are searched. Raises `LogError`.
    """
    state, result = replica.state, SurvivingWrites()

    def is_void(stream: StreamId, sequence: int) -> bool:
        return stream in cut_positions and sequence > cut_positions[stream][0]

    async for domain, subject in iter_in_slices(iter_subjects_with_copies(state)):
        for copy in find_void_copies(state, domain, subject, is_void) if is_visible(domain) else ():
            resource = get_resource_name(domain, subject)
            _add(result, f"{resource}: {copy.aspect} by {copy.principal}, copied by a move")

    subtree = state.authority.find_domain_served_by(controller) or ""
    reader = AuditReader(replica, lambda domain: state.authority.is_within(domain, subtree) and is_visible(domain))
    scanned_count = 0
    async with aclosing(reader.newest_first(None)) as entries:
        async for cursor, entry in entries:
            if hlc_to_ms(cursor.hlc) < since_ms:
                break
            scanned_count += 1
            if scanned_count > MAX_SCANNED_ENTRIES:
                result.incomplete = True
                break
            if (
                entry is not None
                and entry.record.outcome == audit_pb2.AUDIT_OUTCOME_ALLOWED
                and is_via_controller(state, entry, controller)
            ):
                record = entry.record
                _add(result, f"{record.resource}: {record.verb} by {record.principal}, executed by {entry.controller}")
    return result


def _add(result: SurvivingWrites, description: str) -> None:
    if len(result.descriptions) < MAX_LISTED_WRITES:
        result.descriptions.append(description[:MAX_DESCRIPTION_CHARS])
    else:
        result.incomplete = True
