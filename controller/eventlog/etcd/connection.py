"""The connection to an etcd cluster. It selects a healthy member, logs in, and repeats calls where that is safe.

A write that may have been executed is never repeated here: only the caller knows what the write means.
"""

from __future__ import annotations

import asyncio
import random
import re
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, TypeVar

import grpc
from grpc.aio import AioRpcError

from controller.eventlog.etcd.access import Access
from controller.eventlog.etcd.errors import (
    AccessRefused,
    AnswerMissing,
    EtcdError,
    EtcdRefused,
    EtcdUnavailable,
    LossyVersion,
    NotProposed,
    OtherCluster,
    OutcomeUnknown,
    TokenStale,
    translate,
)
from souverix.etcdrpc import etcdrpc_pb2 as pb
from souverix.etcdrpc import etcdrpc_pb2_grpc as rpc
from souverix.tasks import spawn

CONNECT_TIMEOUT_S = 1.0
"""Time limit for one member to prove that it is alive. A dead or hung member must not use up the lease (commonly 5 s)
before the next one is tried.
"""
TRY_TIMEOUT_S = 3.0
"""Time limit for one attempt of a call: far longer than the slowest healthy answer, an fsync on a busy disk."""
CALL_TIMEOUT_S = 10.0
"""Time limit for a call with all its attempts: enough to try every member of a cluster of three."""
FIRST_PAUSE_S = 0.02
MAX_PAUSE_S = 1.0
"""Pauses between attempts double up to this, so that a recovered cluster is found within about a second."""
MAX_MESSAGE_BYTES = 16 * 1024 * 1024
"""Largest message in either direction. etcd limits requests, and the watch events it sends, to about 1.5 MiB. A range
may be four times as large as the 4 MiB that its reader expected.
"""
CHANNEL_GRACE_S = 5.0
"""Time for calls in flight on a channel that is being replaced: only maintenance calls take longer."""

_FIRST_LOSSY = (3, 5, 0)
_LAST_LOSSY = (3, 5, 2)

_CHANNEL_OPTIONS: list[tuple[str, Any]] = [
    # etcd closes connections that ping more often than every 5 s.
    ("grpc.keepalive_time_ms", 10_000),
    ("grpc.keepalive_timeout_ms", 5_000),
    ("grpc.max_receive_message_length", MAX_MESSAGE_BYTES),
    ("grpc.max_send_message_length", MAX_MESSAGE_BYTES),
    # This module alone decides what is retried.
    ("grpc.enable_retries", 0),
    # A new channel must open a new connection, with the certificates that were read for it.
    ("grpc.use_local_subchannel_pool", 1),
    # The endpoints are members of our own cluster: ignore the proxy settings of the environment.
    ("grpc.enable_http_proxy", 0),
]

Metadata = tuple[tuple[str, str], ...]
T = TypeVar("T")
Method = Callable[["Member"], Callable[..., Awaitable[T]]]
"""Selects the stub of one method from a member."""


@dataclass(frozen=True, slots=True, eq=False)
class Member:
    """An open channel to one endpoint."""

    address: str
    channel: grpc.aio.Channel
    kv: Any
    watch: Any
    lease: Any
    maintenance: Any
    cluster: Any
    auth: Any


@dataclass(frozen=True, slots=True)
class EndpointHealth:
    """The result of probing one endpoint."""

    #: Whether a member that has an etcd leader answered.
    is_up: bool
    #: None if the endpoint is down, or has rejected the probe.
    member_id: int | None = None


class RetryBackoff:
    """Exponential back-off with jitter: each call of `next_s` returns the next pause in seconds."""

    def __init__(self, first_s: float = FIRST_PAUSE_S, max_s: float = MAX_PAUSE_S) -> None:
        self._first_s = self._pause_s = first_s
        self._max_s = max_s

    def next_s(self) -> float:
        """Return the next pause. The jitter prevents that replicas which failed together also retry together."""
        pause_s, self._pause_s = self._pause_s, min(self._pause_s * 2, self._max_s)
        return pause_s * random.uniform(0.5, 1.0)  # noqa: S311 - jitter, not a secret

    def reset(self) -> None:
        """Start again with the shortest pause, after a success."""
        self._pause_s = self._first_s


class Connection:
    """Uses one healthy member at a time, and changes to another when it fails."""

    def __init__(self, access: Access) -> None:
        self._access = access
        self._addresses = access.addresses()
        self._next_address = 0
        self._is_closed = False
        self._member: Member | None = None
        self._connecting = asyncio.Lock()
        self._logging_in = asyncio.Lock()
        self._token: str | None = None
        self._cluster_id: int | None = None
        self._closing_channels: set[asyncio.Task[None]] = set()
        self._failures: dict[str, str] = {}

    @property
    def cluster_id(self) -> int:
        """The cluster's id; known once a member was reached. Raises `EtcdUnavailable` before that."""
        if self._cluster_id is None:
            raise EtcdUnavailable("not connected to etcd yet")
        return self._cluster_id

    @property
    def metadata(self) -> Metadata:
        """Metadata for each call: our token, and a flag that makes a member without an etcd leader refuse the call."""
        return _metadata(self._token)

    async def open(self) -> None:
        """Connect, log in, and check every member that can be reached.

        Raises EtcdUnavailable, AccessRefused, LossyVersion, EtcdRefused.
        """
        deadline_s = time.monotonic() + CALL_TIMEOUT_S
        member = await self.member(deadline_s)
        others = [address for address in self._addresses if address != member.address]
        await asyncio.gather(*(self._check_in_background(address) for address in others))

    async def close(self) -> None:
        """Close all channels. Calls still in flight are cancelled, so end their tasks first."""
        self._is_closed = True
        if self._member is not None:
            await self._member.channel.close()
            self._member = None
        for closing in self._closing_channels:
            closing.cancel()
        await asyncio.gather(*self._closing_channels, return_exceptions=True)

    async def call(
        self, method: Method[T], request: Any, *, write: bool, try_timeout_s: float = TRY_TIMEOUT_S
    ) -> T:
        """Make one unary call. `try_timeout_s` limits each attempt; give slow calls more.

        Reads, and calls that were certainly not proposed, are repeated until CALL_TIMEOUT_S, if necessary at another
        member. Raises OutcomeUnknown if the answer to a write is missing, EtcdUnavailable if nothing was sent or a read
        got no answer, and the other errors of `translate`.
        """
        deadline_s = time.monotonic() + max(CALL_TIMEOUT_S, try_timeout_s)
        backoff = RetryBackoff()
        while True:
            member = await self.member(deadline_s)
            metadata, token = self.metadata, self._token
            attempt_s = max(0.0, min(try_timeout_s, deadline_s - time.monotonic()))
            try:
                return await method(member)(request, timeout=attempt_s, metadata=metadata)
            except AioRpcError as error:
                failure = translate(error)
            except asyncio.CancelledError:
                task = asyncio.current_task()
                if self._is_closed or task is None or task.cancelling():
                    raise
                failure = AnswerMissing("the channel was replaced during the call")
            if isinstance(failure, TokenStale):
                # This can repeat: any change to etcd's users or roles also invalidates a token that was just issued.
                await self.renew_token(token, failure, deadline_s)
            elif isinstance(failure, NotProposed | AnswerMissing):
                self.mark_unhealthy(member)
            else:
                raise failure
            if write and isinstance(failure, AnswerMissing):
                raise OutcomeUnknown(f"{member.address}: {failure}") from failure
            pause_s = backoff.next_s()
            if time.monotonic() + pause_s >= deadline_s:
                raise EtcdUnavailable(f"{member.address}: {failure}") from failure
            await asyncio.sleep(pause_s)

    async def member(self, deadline_s: float) -> Member:
        """Return a connected member. Waits for one until `deadline_s` (time.monotonic).

        Raises EtcdUnavailable, which lists what each endpoint answered.
        """
        if self._is_closed:  # Otherwise a lease that was not released would be renewed forever.
            raise EtcdUnavailable("the connection to etcd is closed")
        if self._member is not None and _is_ready(self._member):
            return self._member
        try:
            async with asyncio.timeout(max(0.0, deadline_s - time.monotonic())), self._connecting:
                if self._member is not None and not _is_ready(self._member):
                    self._close_later(self._member)
                    self._member = None
                if self._member is None:
                    self._member = await self._connect()
                return self._member
        except TimeoutError as error:
            text = "; ".join(f"{address}: {failure}" for address, failure in self._failures.items())
            raise EtcdUnavailable(f"no etcd member answers ({text or 'none in time'})") from error

    async def probe_endpoints(self, key: bytes) -> dict[str, EndpointHealth]:
        """Return the health of every endpoint, by address. This only requires permission to read `key`.

        Raises EtcdRefused if the TLS files cannot be read.
        """
        results = await asyncio.gather(*(self._probe(address, key) for address in self._addresses))
        return dict(zip(self._addresses, results, strict=True))

    async def _probe(self, address: str, key: bytes) -> EndpointHealth:
        # Learners serve only serializable reads. The metadata makes a partitioned member reject them.
        request, token = pb.RangeRequest(key=key, serializable=True), self._token
        member = self._open_channel(address)
        try:
            reply = await member.kv.Range(request, timeout=TRY_TIMEOUT_S, metadata=self.metadata)
        except AioRpcError as error:
            failure = translate(error)
            if isinstance(failure, TokenStale):
                # A restarted member has forgotten the token. The next probe uses a new one.
                with suppress(EtcdError):
                    await self._log_in(token, time.monotonic() + TRY_TIMEOUT_S)
            return EndpointHealth(is_up=not isinstance(failure, NotProposed | AnswerMissing))
        finally:
            await member.channel.close()
        return EndpointHealth(is_up=True, member_id=reply.header.member_id)

    def mark_unhealthy(self, member: Member) -> None:
        """Use another member from now on, because this one did not answer."""
        if member is self._member:
            self._close_later(member)
            self._member = None

    async def renew_token(
        self, stale_token: str | None, failure: EtcdError, deadline_s: float
    ) -> None:
        """Log in again after etcd refused the token `stale_token`. Raises AccessRefused if the login is rejected."""
        if self._access.password is None:
            raise AccessRefused(f"{failure}; give an etcd user and password") from failure
        await self._log_in(stale_token, deadline_s)

    async def _connect(self) -> Member:
        """Try the endpoints in turn until one works. The caller limits the time.

        Raises OtherCluster if only another cluster answers, as after a restore with a new cluster token.
        """
        backoff = RetryBackoff()
        while True:
            other_cluster = None
            for _ in self._addresses:
                member = self._open_channel(self._addresses[self._next_address])
                # However this attempt ends, even by the caller's timeout, the next one uses another endpoint.
                self._next_address = (self._next_address + 1) % len(self._addresses)
                try:
                    self._token = await self._check(member)
                except OtherCluster as error:
                    other_cluster = error
                    self._close_later(member)
                except (NotProposed, AnswerMissing, TokenStale) as error:
                    self._failures[member.address] = str(error)
                    self._close_later(member)
                except BaseException:
                    self._close_later(member)
                    raise
                else:
                    self._failures.clear()
                    return member
            if other_cluster is not None:
                raise other_cluster
            await asyncio.sleep(backoff.next_s())

    def _open_channel(self, address: str) -> Member:
        tls = self._access.tls
        channel = (
            grpc.aio.secure_channel(address, tls.read(), _CHANNEL_OPTIONS)
            if tls is not None
            else grpc.aio.insecure_channel(address, _CHANNEL_OPTIONS)
        )
        return Member(
            address,
            channel,
            kv=rpc.KVStub(channel),
            watch=rpc.WatchStub(channel),
            lease=rpc.LeaseStub(channel),
            maintenance=rpc.MaintenanceStub(channel),
            cluster=rpc.ClusterStub(channel),
            auth=rpc.AuthStub(channel),
        )

    async def _check(self, member: Member) -> str | None:
        """Check that the member is a live voter of our cluster, with a safe version. Return a new token, if any.

        An earlier token is not reused: etcd blocks calls whose token names a Raft index that it has not reached, and a
        snapshot restore resets that index.
        """
        # A login is slow by design, so a call without a token finds a dead member sooner.
        status = await _status_if_permitted(member, None)
        token = await self._authenticate(member)
        if status is None and token is not None:
            status = await _status_if_permitted(member, token)
        if status is None:
            cluster_id = await _cluster_id_of(member, token)
        else:
            cluster_id = status.header.cluster_id
            # The lossy versions answer Status for every user.
            if not self._access.accept_lossy_versions:
                refuse_lossy_version(status.version)
            if status.isLearner:
                raise NotProposed("the member is a learner")
        if self._cluster_id is None:
            self._cluster_id = cluster_id
        if self._cluster_id != cluster_id:
            raise OtherCluster(
                f"{member.address} belongs to etcd cluster {cluster_id:x}, not to {self._cluster_id:x}"
            )
        return token

    async def _check_in_background(self, address: str) -> None:
        member = self._open_channel(address)
        try:
            await self._check(member)
        except OtherCluster as error:
            raise EtcdRefused(f"{error}; correct the list of endpoints") from error
        except (NotProposed, AnswerMissing, TokenStale):
            # The member is unreachable now. It is checked again before it is used.
            return
        finally:
            self._close_later(member)

    def _close_later(self, member: Member) -> None:
        # Closing at once would fail calls in flight that may still be answered.
        task = spawn(member.channel.close(CHANNEL_GRACE_S), on_failure=None)
        self._closing_channels.add(task)
        task.add_done_callback(self._closing_channels.discard)

    async def _log_in(self, stale_token: str | None, deadline_s: float) -> None:
        async with self._logging_in:
            while self._token == stale_token:
                member = await self.member(deadline_s)
                try:
                    self._token = await self._authenticate(member)
                    return
                except (NotProposed, AnswerMissing) as error:
                    self.mark_unhealthy(member)
                    if time.monotonic() >= deadline_s:
                        raise EtcdUnavailable(f"{member.address}: {error}") from error

    async def _authenticate(self, member: Member) -> str | None:
        """Return a new token, or None without a password. Raises AccessRefused, NotProposed, AnswerMissing."""
        if (password := self._access.password) is None:
            return None
        request = pb.AuthenticateRequest(name=password.user, password=password.password)
        try:
            reply: pb.AuthenticateResponse = await _answer(
                member.auth.Authenticate(request, timeout=TRY_TIMEOUT_S)
            )
        except (EtcdRefused, TokenStale) as error:
            raise AccessRefused(f"etcd does not let user {password.user!r} in: {error}") from error
        return reply.token


def _metadata(token: str | None) -> Metadata:
    return (("hasleader", "true"),) if token is None else (("hasleader", "true"), ("token", token))


async def _answer(call: Awaitable[T]) -> T:
    try:
        return await call
    except AioRpcError as error:
        raise translate(error) from error


async def _status_if_permitted(member: Member, token: str | None) -> pb.StatusResponse | None:
    """Depending on its version, etcd answers Status for anybody, for any user, or only for the root role."""
    call: Awaitable[pb.StatusResponse] = member.maintenance.Status(
        pb.StatusRequest(), timeout=CONNECT_TIMEOUT_S, metadata=_metadata(token)
    )
    with suppress(TokenStale, EtcdRefused):
        return await _answer(call)
    return None


async def _cluster_id_of(member: Member, token: str | None) -> int:
    """Read the cluster ID with an empty transaction, which needs no permission and which a learner rejects."""
    call: Awaitable[pb.TxnResponse] = member.kv.Txn(
        pb.TxnRequest(), timeout=TRY_TIMEOUT_S, metadata=_metadata(token)
    )
    return (await _answer(call)).header.cluster_id


def is_lossy_version(version: str) -> bool:
    """Returns whether `version` is etcd 3.5.0 to 3.5.2, which can lose writes when a member is killed under load."""
    numbers = tuple(int(part) for part in re.findall(r"\d+", version)[:3])
    return _FIRST_LOSSY <= numbers <= _LAST_LOSSY


def refuse_lossy_version(version: str) -> None:
    """Raises `LossyVersion` if `version` can lose writes."""
    if is_lossy_version(version):
        raise LossyVersion(
            f"etcd {version} can lose acknowledged writes when it is killed; "
            "install 3.5.3 or newer, or accept the risk explicitly"
        )


def _is_ready(member: Member) -> bool:
    return member.channel.get_state() is grpc.ChannelConnectivity.READY
