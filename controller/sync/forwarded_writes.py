"""Forwards writes to the controller that must make them, for this controller's clients and for its peers.

A write that belongs to another controller is never executed here in its place.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable
from typing import Protocol

import grpc

from controller.auth.caller import Caller
from controller.errors.exceptions import AccessDenied, ForwardedStatus, NoRoute, ServiceError
from controller.errors.status import error_to_status
from controller.replica.replica import Replica
from controller.sync.driver import SessionDriver
from souverix.internal.v1 import sync_pb2
from souverix.telemetry.context import current, parse
from souverix.trust.principals import is_member, is_principal
from souverix.trust.tokens import MAX_GROUPS

#: Maximum number of hops of a forwarded write. No known tree of authority is deeper, and a loop must end.
MAX_HOPS = 8

#: Maximum number of forwarded writes in progress, from this controller's clients and its peers. It limits memory, and
#: is larger than the number of clients of a controller.
MAX_FORWARDS = 4096

#: Maximum size of the request or response of a forwarded write: the largest message on the link, minus its envelope.
MAX_FORWARD_BYTES = 3 * 1024 * 1024 + 512 * 1024

#: Maximum length of a method's name and of a domain's id in messages about refused writes.
MAX_METHOD_LENGTH = 128
MAX_ID_LENGTH = 63

#: Time in seconds to wait for the outcome of a forwarded write when the caller set no deadline, beyond the time
#: that the link needs.
FORWARD_TIMEOUT_S = 10.0


class LocalExecutor(Protocol):
    """Executes a forwarded write on this controller."""

    async def execute(self, method: str, request: bytes, caller: Caller) -> bytes:
        """Returns the serialised response. Raises what the method's handler raises."""

    async def note_refusal(
        self, method: str, caller: Caller, error: ServiceError | AccessDenied
    ) -> None:
        """Records in the audit log that a peer's write or request for data was refused."""


class Forwards:
    """The forwarded writes of one replica.

    `next_hop` returns the session through which a controller is reached, or None.
    """

    def __init__(
        self,
        replica: Replica,
        local: LocalExecutor,
        next_hop: Callable[[str], SessionDriver | None],
    ) -> None:
        self._replica = replica
        self._local = local
        self._next_hop = next_hop
        self._waiting: dict[int, tuple[SessionDriver, asyncio.Future[sync_pb2.ForwardReply]]] = {}
        self._next_number = 0
        #: Number of writes from peers that are executed here or forwarded, by the session on which they arrived.
        self._serving: Counter[SessionDriver] = Counter()

    def is_busy(self, driver: SessionDriver) -> bool:
        """Returns whether writes of either side are in progress on a session."""
        return self._serving[driver] > 0 or any(
            session is driver for session, _ in self._waiting.values()
        )

    def ended(self, driver: SessionDriver) -> None:
        """Handles the end of a session: writes that wait for an answer on it have an unknown outcome."""
        for number, (session, future) in list(self._waiting.items()):
            if session is driver and not future.done():
                future.set_exception(_outcome_unknown(driver.session.peer))
                del self._waiting[number]

    async def forward(self, controller: str, method: str, request: bytes, caller: Caller) -> bytes:
        """Forwards a write to another controller, and returns the serialised response.

        Raises `ForwardedStatus` with the other controller's status, `NoRoute` if any link on the path is down, and
        `ServiceError` if the write could not be sent or its outcome is unknown. The write is never executed here
        instead.
        """
        own_controller = self._replica.config.controller.id
        driver = self._next_hop(controller)
        if driver is None:
            raise NoRoute(controller, own_controller)
        if len(self._waiting) >= MAX_FORWARDS:
            raise _overloaded()
        if len(caller.via) >= MAX_HOPS or own_controller in caller.via:
            raise ServiceError(
                grpc.StatusCode.FAILED_PRECONDITION,
                "FORWARD_LOOP",
                f"the write was passed on by {', '.join(caller.via)} and did not reach {controller}; the controllers "
                "disagree about the tree of authority",
            )
        if len(request) > MAX_FORWARD_BYTES:
            raise ServiceError(
                grpc.StatusCode.INVALID_ARGUMENT,
                "TOO_LARGE",
                f"the write is {controller}'s to make, and {len(request)} bytes are too many to pass on (at most "
                f"{MAX_FORWARD_BYTES}); split it, or ask {controller} itself",
                {"master_of_record": controller},
            )
        timeout_s = caller.remaining_s
        if timeout_s is None:
            timeout_s = driver.allow_s(FORWARD_TIMEOUT_S, len(request))
        self._next_number += 1
        number = self._next_number
        future: asyncio.Future[sync_pb2.ForwardReply] = asyncio.get_running_loop().create_future()
        self._waiting[number] = (driver, future)
        driver.send(
            sync_pb2.Frame(
                forward=sync_pb2.Forward(
                    id=number,
                    to_controller=controller,
                    method=method,
                    request=request,
                    principal=caller.principal,
                    issued_by=caller.issued_by,
                    groups=caller.groups,
                    via=[*caller.via, own_controller],
                    timeout_ms=int(timeout_s * 1000),
                    traceparent=current(),
                    justification=caller.justification,
                    client=caller.client,
                )
            )
        )
        try:
            reply = await asyncio.wait_for(future, timeout_s)
        except TimeoutError as error:
            raise _outcome_unknown(controller) from error
        finally:
            self._waiting.pop(number, None)
        if reply.unroutable_at:
            raise NoRoute(controller, reply.unroutable_at)
        if reply.status_code != 0:
            raise ForwardedStatus(reply.status_code, reply.status_message, reply.status_details)
        return reply.response

    async def serve(self, driver: SessionDriver, forward: sync_pb2.Forward) -> None:
        """Executes a peer's write here or forwards it, and sends the answer to the peer."""
        caller = Caller(
            forward.principal,
            f"controller:{driver.session.peer}",
            forward.timeout_ms / 1000,
            tuple(forward.via),
            forward.issued_by,
            tuple(forward.groups),
            justification=forward.justification,
            client=forward.client,
        )
        parent = parse(forward.traceparent)
        with self._replica.telemetry.span("sync.forward", kind="SERVER", parent=parent):
            reply = await self._reply(driver, forward, caller)
        # Who has written expects to read it. The events of a write that was passed on come after its reply.
        further = self._next_hop(forward.to_controller)
        is_own = forward.to_controller == self._replica.config.controller.id
        driver.flush(0.0 if is_own or further is None else further.allow_s(FORWARD_TIMEOUT_S))
        driver.send(sync_pb2.Frame(forward_reply=reply))

    async def _reply(
        self, driver: SessionDriver, forward: sync_pb2.Forward, caller: Caller
    ) -> sync_pb2.ForwardReply:
        reply = sync_pb2.ForwardReply(id=forward.id)
        self._serving[driver] += 1
        try:
            await self._check(driver, forward, caller)
            if forward.to_controller == self._replica.config.controller.id:
                response = await self._local.execute(forward.method, forward.request, caller)
                if len(response) > MAX_FORWARD_BYTES:
                    raise ServiceError(
                        grpc.StatusCode.RESOURCE_EXHAUSTED,
                        "RESPONSE_TOO_LARGE",
                        f"{forward.method} was executed by {forward.to_controller}, and its response of "
                        f"{len(response)} bytes is too large to pass on; read what was written",
                    )
                reply.response = response
            else:
                reply.response = await self._forward_further(forward, caller, reply)
        except Exception as error:  # noqa: BLE001 every failure must reach the first controller as a status
            status = error_to_status(error)
            reply.status_code = status.code
            reply.status_message = status.message
            reply.status_details = status.SerializeToString()
        finally:
            self._serving[driver] -= 1
            if not self._serving[driver]:
                del self._serving[driver]
        return reply

    async def _forward_further(
        self, forward: sync_pb2.Forward, caller: Caller, reply: sync_pb2.ForwardReply
    ) -> bytes:
        """Forwards a peer's write to the next controller. The reply has a separate field for a missing path, because a
        status may also come from a master that had begun to execute the write.
        """
        try:
            return await self.forward(
                forward.to_controller, forward.method, forward.request, caller
            )
        except NoRoute as error:
            reply.unroutable_at = error.unroutable_at
            raise

    async def _check(
        self, driver: SessionDriver, forward: sync_pb2.Forward, caller: Caller
    ) -> None:
        """Raises `ServiceError` if too many writes are in progress, or if the peer makes a claim that it may not make.
        The second case is audited, because the peer is faulty or not what it claims to be.
        """
        if self._serving.total() > MAX_FORWARDS:
            raise _overloaded()
        refusal = self._invalid_claim(driver, forward)
        if refusal is not None:
            # Audit the peer, not the user that it claims: the claim is not trusted.
            peer = Caller(caller.source, caller.source)
            await self._local.note_refusal(forward.method[:MAX_METHOD_LENGTH], peer, refusal)
            raise refusal

    def _invalid_claim(
        self, driver: SessionDriver, forward: sync_pb2.Forward
    ) -> ServiceError | None:
        """Returns the error for an unacceptable claim of a peer about a write, or None. These claims decide what may be
        written.

        A child may speak for itself and for the controllers below it. It may name only users who were authenticated by
        the domain of the first controller on the path, or by a domain below that one.
        """
        table = self._replica.state.authority
        peer, peer_domain = driver.session.peer, driver.session.peer_domain
        if not _has_valid_names(forward):
            return ServiceError(
                grpc.StatusCode.INVALID_ARGUMENT,
                "PRINCIPAL_MALFORMED",
                f"{peer} passed on a write of somebody whose name, or whose groups, are none",
            )
        served = [table.domain_served_by(controller) for controller in forward.via]
        is_valid = 0 < len(forward.via) <= MAX_HOPS and forward.via[-1] == peer
        if driver.is_child:
            is_valid = is_valid and all(
                d is not None and table.is_within(d, peer_domain) for d in served
            )
        if not is_valid:
            return ServiceError(
                grpc.StatusCode.PERMISSION_DENIED,
                "FORWARD_UNAUTHORIZED",
                f"{peer} passed on a write as coming by way of {', '.join(forward.via) or 'nobody'}; it may speak for "
                "itself and the controllers below it",
            )
        issuer, first_hop = forward.issued_by, served[0] or ""
        is_unauthenticated = not issuer and self._replica.config.tls is not None
        if driver.is_child and (
            is_unauthenticated or (issuer and not table.is_within(issuer, first_hop))
        ):
            issuer_name = f"domain {issuer[:MAX_ID_LENGTH]}" if issuer else "nobody"
            return ServiceError(
                grpc.StatusCode.PERMISSION_DENIED,
                "FORWARD_UNAUTHORIZED",
                f"{forward.via[0]} passed on a write of {forward.principal}, for whom {issuer_name} "
                f"vouches; upwards it may speak for people of {first_hop} and below: call the controller that is "
                "above it itself",
            )
        return None

    def answered(self, driver: SessionDriver, reply: sync_pb2.ForwardReply) -> None:
        """Handles a peer's answer. An answer from a peer that was not asked is ignored."""
        waiting = self._waiting.get(reply.id)
        if waiting is not None and waiting[0] is driver and not waiting[1].done():
            waiting[1].set_result(reply)


def _has_valid_names(forward: sync_pb2.Forward) -> bool:
    """Returns whether the names of the principal and its groups are well-formed. They go into the audit log."""
    return (
        is_principal(forward.principal)
        and len(forward.groups) <= MAX_GROUPS
        and all(is_member(group) for group in forward.groups)
    )


def _overloaded() -> ServiceError:
    return ServiceError(
        grpc.StatusCode.RESOURCE_EXHAUSTED,
        "OVERLOADED",
        f"{MAX_FORWARDS} forwarded writes are in progress already; nothing was changed, retry later",
        retry_after_ms=1000,
    )


def _outcome_unknown(controller: str) -> ServiceError:
    return ServiceError(
        grpc.StatusCode.UNAVAILABLE,
        "OUTCOME_UNKNOWN",
        f"the write was sent to {controller} and no answer came; repeat it with the same request_id",
        {"master_of_record": controller},
        retry_after_ms=1000,
    )
