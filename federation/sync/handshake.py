"""The sync handshake: builds the local hello frame and validates the peer's."""

from federation.state.retirement import retirement_message
from federation.state.state import FederationState
from federation.sync.effects import Close
from federation.sync.settings import PeerRole, SyncSessionSettings
from souverix.internal.v1 import sync_pb2

#: Supported protocol versions, in order of preference. A version stays for three releases after its successor appears.
VERSIONS = (7,)


#: Bytes of events that a peer may send before they are durable locally. Eight full frames keep both sides' disks busy
#: while limiting memory use.
CREDIT_BYTES = 2 * 1024 * 1024


def build_hello(state: FederationState, settings: SyncSessionSettings, clock: int) -> sync_pb2.Hello:
    """Builds the local hello frame. `clock` is the current HLC timestamp."""
    return sync_pb2.Hello(
        versions=VERSIONS,
        controller=settings.controller,
        replica=settings.replica,
        domain=settings.domain,
        incarnation=settings.incarnation,
        term=state.authority.get_term(settings.domain),
        clock=clock,
        log_kind=settings.log_kind,
        lease_ttl_s=settings.lease_ttl_s,
        credit_bytes=CREDIT_BYTES,
        backlog_events=settings.backlog_events,
        sync_interval_ms=settings.sync_interval_ms,
        batches_changes=settings.should_defer is not None,
        leader_for_ms=settings.leader_for_ms,
    )


def close_if_retired(state: FederationState, domain: str) -> Close | None:
    """Returns the effect that closes the session if the peer's `domain` is retired, or None otherwise."""
    message = retirement_message(state, domain)
    return Close(sync_pb2.GOODBYE_REASON_RETIRED, message) if message else None


def check_hello(hello: sync_pb2.Hello, settings: SyncSessionSettings, state: FederationState) -> Close | None:
    """Validates a peer's hello. Returns the effect that rejects the session, or None to accept it."""
    if not set(hello.versions) & set(VERSIONS):
        return Close(sync_pb2.GOODBYE_REASON_VERSION, f"no common protocol version; supported: {VERSIONS}")
    if settings.peer_role is PeerRole.CHILD and (rejection := close_if_retired(state, hello.domain)) is not None:
        return rejection
    expected_domain = settings.peers.get(hello.controller)
    if expected_domain is None or (expected_domain and expected_domain != hello.domain):
        return Close(
            sync_pb2.GOODBYE_REASON_UNKNOWN_PEER,
            f"{hello.controller} of domain {hello.domain} is not a known peer of {settings.controller}",
        )
    if settings.replay_limit is not None:
        retry_after_ms = settings.replay_limit.try_admit(hello.controller, hello.backlog_events)
        if retry_after_ms is not None:
            message = "too many peers are replaying their backlogs; retry later"
            return Close(sync_pb2.GOODBYE_REASON_BUSY, message, retry_after_ms)
    return None
