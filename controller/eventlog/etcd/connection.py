"""Manages the connection to an etcd cluster: selects a healthy member, authenticates, and retries when that is safe.

A write that may have been applied is never retried here, because only the caller knows whether it is idempotent.
"""

import asyncio
import random
import re
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

import grpc
from grpc.aio import AioRpcError

from controller.eventlog.etcd.access import EtcdAccess
from controller.eventlog.etcd.errors import (
    AccessDenied,
    ClusterMismatch,
    EtcdError,
    EtcdRequestRejected,
    EtcdUnavailable,
    LossyVersion,
    NoResponse,
    NotProposed,
    OutcomeUnknown,
    TokenStale,
    translate_error,
)
from souverix.etcdrpc import etcdrpc_pb2 as pb
from souverix.etcdrpc import etcdrpc_pb2_grpc as rpc
from souverix.tasks import spawn

CONNECT_TIMEOUT_S = 1.0
"""Timeout for the liveness check of one member. It is short so that a dead or hung member cannot use up the leader
lease (typically 5 s) before the next member is tried.
"""
ATTEMPT_TIMEOUT_S = 3.0
"""Timeout for one attempt of a request. It is well above the slowest healthy response (an fsync on a busy disk)."""
CALL_TIMEOUT_S = 10.0
"""Total timeout for a request, including retries. It allows one attempt at each member of a three-member cluster."""
INITIAL_BACKOFF_S = 0.02
MAX_BACKOFF_S = 1.0
"""Maximum retry backoff, chosen so that a recovered cluster is detected within about a second."""
MAX_MESSAGE_BYTES = 16 * 1024 * 1024
"""Maximum message size in either direction. etcd limits requests and watch responses to about 1.5 MiB. This limit
allows a range response to be four times its target size of 4 MiB.
"""
CHANNEL_GRACE_S = 5.0
"""Grace period for in-flight RPCs when a channel is replaced. Only maintenance RPCs take longer."""

_FIRST_DATA_LOSS_VERSION = (3, 5, 0)
_LAST_DATA_LOSS_VERSION = (3, 5, 2)

_CHANNEL_OPTIONS: list[tuple[str, Any]] = [
    # etcd closes connections that ping more often than every 5 s.
    ("grpc.keepalive_time_ms", 10_000),
    ("grpc.keepalive_timeout_ms", 5_000),
    ("grpc.max_receive_message_length", MAX_MESSAGE_BYTES),
    ("grpc.max_send_message_length", MAX_MESSAGE_BYTES),
    # Retries are handled by this module.
    ("grpc.enable_retries", 0),
    # Do not share connections between channels, so that each new channel uses freshly loaded certificates.
    ("grpc.use_local_subchannel_pool", 1),
    # Always connect to etcd directly, ignoring proxy environment variables.
    ("grpc.enable_http_proxy", 0),
]

Metadata = tuple[tuple[str, str], ...]
type MethodSelector[T] = Callable[[MemberChannel], Callable[..., Awaitable[T]]]
"""A function that selects an RPC method from a member's stubs."""


@dataclass(frozen=True, slots=True, eq=False)
class MemberChannel:
    """An open channel to one endpoint."""

    address: str
    channel: grpc.aio.Channel
    kv: Any
    watch: Any
    lease: Any
    maintenance: Any
    cluster: Any
    auth: Any
    #: Carries lease keep-alives, which must not wait for a busy event loop. It connects on first use.
    blocking_channel: grpc.Channel
    blocking_lease: Any

    async def close(self) -> None:
        """Close the channel, and cancel its in-flight RPCs."""
        self.blocking_channel.close()
        await self.channel.close()


@dataclass(frozen=True, slots=True)
class EndpointHealth:
    """The result of probing one endpoint."""

    #: Whether the member responded and has an etcd leader.
    is_up: bool
    #: None if the endpoint is down, or has rejected the probe.
    member_id: int | None = None


class RetryBackoff:
    """Exponential backoff with jitter."""

    def __init__(self, first_s: float = INITIAL_BACKOFF_S, max_s: float = MAX_BACKOFF_S) -> None:
        self._first_s = self._delay_s = first_s
        self._max_s = max_s

    def next_s(self) -> float:
        """Return the next delay in seconds. Jitter keeps replicas that failed together from retrying in lockstep."""
        delay_s, self._delay_s = self._delay_s, min(self._delay_s * 2, self._max_s)
        return delay_s * random.uniform(0.5, 1.0)  # noqa: S311 - jitter, not a secret

    def reset(self) -> None:
        """Reset the delay to its initial value."""
        self._delay_s = self._first_s


class EtcdConnection:
    """A connection that uses one healthy etcd member at a time and fails over to the others."""

    def __init__(self, access: EtcdAccess) -> None:
        self._access = access
        self._addresses = access.addresses()
        self._next_address = 0
        self._is_closed = False
        self._member: MemberChannel | None = None
        self._connect_lock = asyncio.Lock()
        self._login_lock = asyncio.Lock()
        self._token: str | None = None
        self._cluster_id: int | None = None
        self._closing_channels: set[asyncio.Task[None]] = set()
        self._failures: dict[str, str] = {}

    @property
    def cluster_id(self) -> int:
        """The etcd cluster ID. Raises `EtcdUnavailable` if no member has been reached yet."""
        if self._cluster_id is None:
            raise EtcdUnavailable("not connected to etcd yet")
        return self._cluster_id

    @property
    def metadata(self) -> Metadata:
        """The gRPC request metadata: the auth token and etcd's require-leader flag."""
        return _build_metadata(self._token)

    async def open(self) -> None:
        """Connect, authenticate, and validate every reachable member.

        Raises EtcdUnavailable, AccessDenied, LossyVersion, EtcdRequestRejected.
        """
        deadline_s = time.monotonic() + CALL_TIMEOUT_S
        member = await self.get_member(deadline_s)
        other_addresses = [address for address in self._addresses if address != member.address]
        await asyncio.gather(*(self._validate_endpoint(address) for address in other_addresses))

    async def close(self) -> None:
        """Close all channels. This cancels in-flight RPCs, so stop their tasks first."""
        self._is_closed = True
        if self._member is not None:
            await self._member.close()
            self._member = None
        for closing in self._closing_channels:
            closing.cancel()
        await asyncio.gather(*self._closing_channels, return_exceptions=True)

    async def call[T](
        self, method: MethodSelector[T], request: Any, *, write: bool, attempt_timeout_s: float = ATTEMPT_TIMEOUT_S
    ) -> T:
        """Send a unary request, with a timeout of `attempt_timeout_s` per attempt.

        Failed requests are retried for up to CALL_TIMEOUT_S, on another member if necessary. If `write` is True, the
        request is retried only if it was definitely not proposed to Raft.

        Raises:
            OutcomeUnknown: If a write got no response.
            EtcdUnavailable: If the request could not be sent, or a read got no response.
            EtcdError: For other failures; see `translate_error`.
        """
        deadline_s = time.monotonic() + max(CALL_TIMEOUT_S, attempt_timeout_s)
        backoff = RetryBackoff()
        while True:
            member = await self.get_member(deadline_s)
            metadata, token = self.metadata, self._token
            timeout_s = max(0.0, min(attempt_timeout_s, deadline_s - time.monotonic()))
            try:
                return await method(member)(request, timeout=timeout_s, metadata=metadata)
            except AioRpcError as error:
                failure = translate_error(error)
            except asyncio.CancelledError:
                task = asyncio.current_task()
                if self._is_closed or task is None or task.cancelling():
                    raise
                failure = NoResponse("the channel was replaced during the request")
            if isinstance(failure, TokenStale):
                # This can happen repeatedly, because any change to etcd's users or roles invalidates all tokens.
                await self.renew_token(token, failure, deadline_s)
            elif isinstance(failure, NotProposed | NoResponse):
                self.mark_unhealthy(member)
            else:
                raise failure
            if write and isinstance(failure, NoResponse):
                raise OutcomeUnknown(f"{member.address}: {failure}") from failure
            delay_s = backoff.next_s()
            if time.monotonic() + delay_s >= deadline_s:
                raise EtcdUnavailable(f"{member.address}: {failure}") from failure
            await asyncio.sleep(delay_s)

    async def get_member(self, deadline_s: float) -> MemberChannel:
        """Return a connected member, waiting at most until the monotonic time `deadline_s`.

        Raises EtcdUnavailable with the last error from each endpoint.
        """
        if self._is_closed:  # Otherwise a lease that was not released would be renewed forever.
            raise EtcdUnavailable("the connection to etcd is closed")
        if self._member is not None and _is_ready(self._member):
            return self._member
        try:
            async with asyncio.timeout(max(0.0, deadline_s - time.monotonic())), self._connect_lock:
                if self._member is not None and not _is_ready(self._member):
                    self._close_later(self._member)
                    self._member = None
                if self._member is None:
                    self._member = await self._connect()
                return self._member
        except TimeoutError as error:
            details = "; ".join(f"{address}: {failure}" for address, failure in self._failures.items())
            raise EtcdUnavailable(f"no etcd member is reachable ({details or 'timed out'})") from error

    async def probe_endpoints(self, key: bytes) -> dict[str, EndpointHealth]:
        """Return the health of every endpoint, by address. This only requires permission to read `key`.

        Raises EtcdRequestRejected if the TLS files cannot be read.
        """
        results = await asyncio.gather(*(self._probe(address, key) for address in self._addresses))
        return dict(zip(self._addresses, results, strict=True))

    async def _probe(self, address: str, key: bytes) -> EndpointHealth:
        # Learners serve only serializable reads. The require-leader flag makes a partitioned member reject the read.
        request, token = pb.RangeRequest(key=key, serializable=True), self._token
        member = self._open_channel(address)
        try:
            reply = await member.kv.Range(request, timeout=ATTEMPT_TIMEOUT_S, metadata=self.metadata)
        except AioRpcError as error:
            failure = translate_error(error)
            if isinstance(failure, TokenStale):
                # A member loses its tokens when it restarts. Get a new token for the next probe.
                with suppress(EtcdError):
                    await self._log_in(token, time.monotonic() + ATTEMPT_TIMEOUT_S)
            return EndpointHealth(is_up=not isinstance(failure, NotProposed | NoResponse))
        finally:
            await member.close()
        return EndpointHealth(is_up=True, member_id=reply.header.member_id)

    def mark_unhealthy(self, member: MemberChannel) -> None:
        """Disconnect from an unresponsive member, so that the next request selects another one."""
        if member is self._member:
            self._close_later(member)
            self._member = None

    async def renew_token(self, stale_token: str | None, failure: EtcdError, deadline_s: float) -> None:
        """Reauthenticate after etcd rejected `stale_token`. Raises AccessDenied if authentication fails."""
        if self._access.password is None:
            raise AccessDenied(f"{failure}; configure an etcd user and password") from failure
        await self._log_in(stale_token, deadline_s)

    async def _connect(self) -> MemberChannel:
        """Try the endpoints in round-robin order until one is healthy. The caller must apply a timeout.

        Raises ClusterMismatch if only members of a different cluster respond, for example after a restore with a new
        cluster token.
        """
        backoff = RetryBackoff()
        while True:
            mismatch_error = None
            for _ in self._addresses:
                member = self._open_channel(self._addresses[self._next_address])
                # Advance first, so that the next attempt uses another endpoint even if this one is cancelled.
                self._next_address = (self._next_address + 1) % len(self._addresses)
                try:
                    self._token = await self._validate_member(member)
                except ClusterMismatch as error:
                    mismatch_error = error
                    self._close_later(member)
                except (NotProposed, NoResponse, TokenStale) as error:
                    self._failures[member.address] = str(error)
                    self._close_later(member)
                except BaseException:
                    self._close_later(member)
                    raise
                else:
                    self._failures.clear()
                    return member
            if mismatch_error is not None:
                raise mismatch_error
            await asyncio.sleep(backoff.next_s())

    def _open_channel(self, address: str) -> MemberChannel:
        if self._access.tls is None:
            channel = grpc.aio.insecure_channel(address, _CHANNEL_OPTIONS)
            blocking_channel = grpc.insecure_channel(address, _CHANNEL_OPTIONS)
        else:
            credentials = self._access.tls.read()
            channel = grpc.aio.secure_channel(address, credentials, _CHANNEL_OPTIONS)
            blocking_channel = grpc.secure_channel(address, credentials, _CHANNEL_OPTIONS)
        return MemberChannel(
            address,
            channel,
            kv=rpc.KVStub(channel),
            watch=rpc.WatchStub(channel),
            lease=rpc.LeaseStub(channel),
            maintenance=rpc.MaintenanceStub(channel),
            cluster=rpc.ClusterStub(channel),
            auth=rpc.AuthStub(channel),
            blocking_channel=blocking_channel,
            blocking_lease=rpc.LeaseStub(blocking_channel),
        )

    async def _validate_member(self, member: MemberChannel) -> str | None:
        """Check that the member is a live voter in the expected cluster and runs a safe version.

        Return a new auth token, or None if no password is configured. The previous token is not reused, because etcd
        blocks requests whose token refers to a Raft index that it has not reached, and a snapshot restore resets that
        index.
        """
        # Authentication is slow by design, so an unauthenticated request detects a dead member sooner.
        status = await _get_status_if_permitted(member, None)
        token = await self._authenticate(member)
        if status is None and token is not None:
            status = await _get_status_if_permitted(member, token)
        if status is None:
            cluster_id = await _read_cluster_id(member, token)
        else:
            cluster_id = status.header.cluster_id
            # The versions that can lose data allow every user to call Status, so they cannot bypass this check.
            if not self._access.accept_lossy_versions:
                require_safe_version(status.version)
            if status.isLearner:
                raise NotProposed("the member is a learner")
        if self._cluster_id is None:
            self._cluster_id = cluster_id
        if self._cluster_id != cluster_id:
            raise ClusterMismatch(
                f"{member.address} belongs to etcd cluster {cluster_id:x}, expected {self._cluster_id:x}"
            )
        return token

    async def _validate_endpoint(self, address: str) -> None:
        member = self._open_channel(address)
        try:
            await self._validate_member(member)
        except ClusterMismatch as error:
            raise EtcdRequestRejected(f"{error}; check the configured etcd endpoints") from error
        except NotProposed, NoResponse, TokenStale:
            # The member is unreachable now. It is checked again before it is used.
            return
        finally:
            self._close_later(member)

    def _close_later(self, member: MemberChannel) -> None:
        # Closing immediately would fail in-flight RPCs that may still succeed.
        async def drain() -> None:
            await asyncio.gather(member.channel.close(CHANNEL_GRACE_S), asyncio.sleep(CHANNEL_GRACE_S))

        task = spawn(drain(), on_failure=None)
        task.add_done_callback(lambda _: member.blocking_channel.close())
        self._closing_channels.add(task)
        task.add_done_callback(self._closing_channels.discard)

    async def _log_in(self, stale_token: str | None, deadline_s: float) -> None:
        async with self._login_lock:
            while self._token == stale_token:
                member = await self.get_member(deadline_s)
                try:
                    self._token = await self._authenticate(member)
                    return
                except (NotProposed, NoResponse) as error:
                    self.mark_unhealthy(member)
                    if time.monotonic() >= deadline_s:
                        raise EtcdUnavailable(f"{member.address}: {error}") from error

    async def _authenticate(self, member: MemberChannel) -> str | None:
        """Return a new auth token, or None without a password. Raises AccessDenied, NotProposed, NoResponse."""
        if (password := self._access.password) is None:
            return None
        request = pb.AuthenticateRequest(name=password.user, password=password.password)
        try:
            reply: pb.AuthenticateResponse = await _await_response(
                member.auth.Authenticate(request, timeout=ATTEMPT_TIMEOUT_S)
            )
        except (EtcdRequestRejected, TokenStale) as error:
            raise AccessDenied(f"etcd authentication failed for user {password.user!r}: {error}") from error
        return reply.token


def _build_metadata(token: str | None) -> Metadata:
    return (("hasleader", "true"),) if token is None else (("hasleader", "true"), ("token", token))


async def _await_response[T](call: Awaitable[T]) -> T:
    try:
        return await call
    except AioRpcError as error:
        raise translate_error(error) from error


async def _get_status_if_permitted(member: MemberChannel, token: str | None) -> pb.StatusResponse | None:
    """Return the member's status, or None if access is denied.

    Depending on the etcd version, Status is open to everyone, to authenticated users, or only to the root role.
    """
    call: Awaitable[pb.StatusResponse] = member.maintenance.Status(
        pb.StatusRequest(), timeout=CONNECT_TIMEOUT_S, metadata=_build_metadata(token)
    )
    with suppress(TokenStale, EtcdRequestRejected):
        return await _await_response(call)
    return None


async def _read_cluster_id(member: MemberChannel, token: str | None) -> int:
    """Read the cluster ID with an empty transaction, which needs no permission and which a learner rejects."""
    call: Awaitable[pb.TxnResponse] = member.kv.Txn(
        pb.TxnRequest(), timeout=ATTEMPT_TIMEOUT_S, metadata=_build_metadata(token)
    )
    return (await _await_response(call)).header.cluster_id


def has_data_loss_bug(version: str) -> bool:
    """Returns whether `version` is etcd 3.5.0 to 3.5.2, which can lose writes when a member is killed under load."""
    version_parts = tuple(int(part) for part in re.findall(r"\d+", version)[:3])
    return _FIRST_DATA_LOSS_VERSION <= version_parts <= _LAST_DATA_LOSS_VERSION


def require_safe_version(version: str) -> None:
    """Raises `LossyVersion` if `version` can lose writes."""
    if has_data_loss_bug(version):
        raise LossyVersion(
            f"etcd {version} can lose acknowledged writes when it is killed; "
            "install 3.5.3 or newer, or accept the risk explicitly"
        )


def _is_ready(member: MemberChannel) -> bool:
    return member.channel.get_state() is grpc.ChannelConnectivity.READY
