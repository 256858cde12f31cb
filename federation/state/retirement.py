"""Queries retirement records, which permanently close a domain and its descendants.

Only the record's existence matters, so a retirement cannot be undone. `AuthorityTable` omits retired domains from the
tree, and sync links to their controllers are rejected. Retirement does not invalidate events: the remaining controllers
continue to replicate and merge the history of retired domains.
"""

from google.protobuf.timestamp_pb2 import Timestamp

from federation.events.aspects import RETIREMENT
from federation.events.identifiers import Key, Lane, StreamId
from federation.state.state import FederationState
from souverix.v1 import authority_pb2


def retirement_key(domain: str) -> Key[authority_pb2.Retirement]:
    """Returns the key of a domain's retirement record."""
    return Key(domain, f"domains/{domain}", RETIREMENT)


def find_retirement(state: FederationState, domain: str) -> authority_pb2.Retirement | None:
    """Returns the record that retired `domain` or an ancestor, preferring the one closest to the root, or None."""
    records = (retirement_key(ancestor).read(state) for ancestor in state.authority.get_path(domain) or ())
    return next((record for record in records if record is not None), None)


def domains_retired_after(state: FederationState, time_ms: int) -> list[str]:
    """Returns the retired domains whose retirement reached this controller after `time_ms` (since the epoch)."""

    def was_already_retired(domain: str) -> bool:
        for write in state.siblings(retirement_key(domain)):
            index = state.streams[StreamId(domain, write.origin, Lane.CONTROL)].index
            if (index.commit_time_ms(write.sequence) or 0) <= time_ms:
                return True
        return False

    authority_table = state.authority
    return [
        retired_domain
        for retired_domain in authority_table.retired
        if not any(map(was_already_retired, authority_table.get_path(retired_domain) or ()))
    ]


def retirement_message(state: FederationState, domain: str) -> str:
    """Returns the rejection message for members of a retired domain, or an empty string if it is not retired."""
    retirement = find_retirement(state, domain) if domain in state.authority.retired else None
    if retirement is None:
        return ""
    successor = f" and replaced by {retirement.successor}" if retirement.successor else ""
    return (
        f"domain {retirement.domain} was retired at {_format_time(retirement.time.ToMilliseconds())} "
        f"by {retirement.principal} ({retirement.reason}){successor}; "
        f"{_format_received(state, retirement.domain)}. Domain IDs cannot be reused, so the site "
        "needs a new ID to rejoin"
    )


def _format_received(state: FederationState, domain: str) -> str:
    authority_table = state.authority
    arrivals_ms = (
        stream_state.index.commit_time_ms(stream_state.received) or 0
        for stream, stream_state in state.streams.items()
        if authority_table.is_within(authority_table.find_domain_served_by(stream.origin.controller) or "", domain)
    )
    last_ms = max(arrivals_ms, default=0)
    since = f" since {_format_time(last_ms)}" if last_ms else ""
    return f"{state.controller} has received no events from it{since} and will not accept any more"


def _format_time(time_ms: int) -> str:
    return Timestamp(seconds=time_ms // 1000).ToJsonString()
