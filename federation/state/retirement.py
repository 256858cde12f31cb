"""The fact that a domain is closed for good (docs/decisions/0123).

It counts by its existence, and covers the domains below. `AuthorityTable` then leaves them out of the tree. It makes no
event invalid: the controllers that remain still exchange and merge what they hold of these domains, which is their
history. Only the link to a retired controller is refused.
"""

from __future__ import annotations

from google.protobuf.timestamp_pb2 import Timestamp

from federation.events.aspects import RETIREMENT
from federation.events.identifiers import Key, Lane, StreamId
from federation.state.state import State
from souverix.v1 import authority_pb2


def retirement_key(domain: str) -> Key[authority_pb2.Retirement]:
    """Returns the key of the fact that a domain is retired."""
    return Key(domain, f"domains/{domain}", RETIREMENT)


def retirement_of(state: State, domain: str) -> authority_pb2.Retirement | None:
    """Returns the retirement of the topmost retired domain on the path to a domain, or None."""
    facts = (retirement_key(each).read(state) for each in state.authority.path_of(domain) or ())
    return next((fact for fact in facts if fact is not None), None)


def retired_after(state: State, time_ms: int) -> list[str]:
    """Returns the retired domains that still counted here at a time, in milliseconds since the epoch."""

    def arrived_by_then(domain: str) -> bool:
        for write in state.siblings(retirement_key(domain)):
            index = state.streams[StreamId(domain, write.origin, Lane.CONTROL)].index
            if (index.time_ms_of(write.sequence) or 0) <= time_ms:
                return True
        return False

    table = state.authority
    return [d for d in table.retired if not any(map(arrived_by_then, table.path_of(d) or ()))]


def why_retired(state: State, domain: str) -> str:
    """Returns what the members of a retired domain are told; empty for any other domain."""
    retirement = retirement_of(state, domain) if domain in state.authority.retired else None
    if retirement is None:
        return ""
    successor = f", and {retirement.successor} took its place" if retirement.successor else ""
    return (
        f"domain {retirement.domain} was retired at {_format_time(retirement.time.ToMilliseconds())} by "
        f"{retirement.principal} ({retirement.reason}){successor}; {_format_received(state, retirement.domain)}. Ids "
        "are never used again: a site that goes on needs a new one"
    )


def _format_received(state: State, domain: str) -> str:
    table = state.authority
    arrivals_ms = (
        stream_state.index.time_ms_of(stream_state.received) or 0
        for stream, stream_state in state.streams.items()
        if table.is_within(table.domain_served_by(stream.origin.controller) or "", domain)
    )
    last_ms = max(arrivals_ms, default=0)
    since = f" since {_format_time(last_ms)}" if last_ms else ""
    return f"{state.controller} has received nothing of it{since}, and takes nothing more"


def _format_time(time_ms: int) -> str:
    return Timestamp(seconds=time_ms // 1000).ToJsonString()
