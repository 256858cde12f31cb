"""The first frame of each side of a session, and the decision whether the peer may continue."""

from __future__ import annotations

from federation.state.retirement import retirement_message
from federation.state.state import FederationState
from federation.sync.effects import Close
from federation.sync.settings import Settings
from souverix.internal.v1 import sync_pb2

#: Supported protocol versions, best first.
VERSIONS = (3,)


#: Bytes of runs that a peer may send before they are durable here. Eight frames keep the disks of both sides busy and
#: limit memory.
CREDIT_BYTES = 2 * 1024 * 1024


def hello_of(state: FederationState, settings: Settings, clock: int) -> sync_pb2.Hello:
    """Returns this side's hello."""
    return sync_pb2.Hello(
        versions=VERSIONS,
        controller=settings.controller,
        replica=settings.replica,
        domain=settings.domain,
        incarnation=settings.incarnation,
        term=state.authority.term_of(settings.domain),
        clock=clock,
        log_kind=settings.log_kind,
        lease_ttl_s=settings.lease_ttl_s,
        credit_bytes=CREDIT_BYTES,
        backlog_events=settings.backlog_events,
        sync_interval_ms=settings.sync_interval_ms,
        holds_changes=settings.is_held is not None,
        leader_for_ms=settings.leader_for_ms,
    )


def dismissal_of(state: FederationState, domain: str) -> Close | None:
    """Returns how a session with the controller of a domain ends if that is retired, or else None."""
    why = retirement_message(state, domain)
    return Close(sync_pb2.GOODBYE_REASON_RETIRED, why) if why else None


def refusal_of(hello: sync_pb2.Hello, settings: Settings, state: FederationState) -> Close | None:
    """Returns why a peer with this hello may not continue, or None if it may."""
    if not set(hello.versions) & set(VERSIONS):
        return Close(
            sync_pb2.GOODBYE_REASON_VERSION, f"no common protocol version; supported: {VERSIONS}"
        )
    if (refusal := dismissal_of(state, hello.domain)) is not None:
        return refusal
    expected = settings.peers.get(hello.controller)
    if expected is None or (expected and expected != hello.domain):
        return Close(
            sync_pb2.GOODBYE_REASON_UNKNOWN_PEER,
            f"{hello.controller} of domain {hello.domain} is not a known peer of "
            f"{settings.controller}",
        )
    if settings.replay_limit is not None:
        retry_after_ms = settings.replay_limit.try_admit(hello.controller, hello.backlog_events)
        if retry_after_ms is not None:
            why = "too many peers replay at once"
            return Close(sync_pb2.GOODBYE_REASON_BUSY, why, retry_after_ms)
    return None
