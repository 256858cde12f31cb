"""Routes writes from clients and peers over sync sessions to the controller that must execute them.

This module never falls back to executing another controller's write locally.
"""

import asyncio
from collections import Counter
from collections.abc import Callable
from typing import Protocol

import grpc

from controller.auth.caller import Caller
from controller.errors.exceptions import AccessDenied, ForwardedStatus, NoRoute, ServiceError
from controller.errors.status import error_to_status
from controller.replica.read_barrier import READ_POSITION, read_position
from controller.replica.replica import Replica
from controller.sync.driver import SessionDriver
from federation.state.lockout import lockout_message
from federation.state.recovery import Action
from souverix.internal.v1 import sync_pb2
from souverix.telemetry.context import current, parse
from souverix.trust.principals import is_member, is_principal
from souverix.trust.tokens import MAX_GROUPS

#: Hop limit for a forwarded write. It exceeds the depth of any realistic domain tree, and terminates routing loops.
MAX_HOPS = 8

#: Maximum size of `Forward.certificate`. It fits a chain of twelve CAs with full lineages.
MAX_CERTIFICATE_BYTES = 32 * 1024

#: Maximum number of concurrent forwarded writes. It bounds memory use, and exceeds the expected number of clients.
MAX_FORWARDS = 4096

#: Maximum size of a forwarded request or response: the link's message size limit minus the envelope.
MAX_FORWARD_BYTES = 3 * 1024 * 1024 + 512 * 1024

#: Untrusted method names and domain IDs are truncated to these lengths in errors and audit entries.
MAX_METHOD_LENGTH = 128
MAX_ID_LENGTH = 63

#: Timeout for a forwarded write if the caller set no deadline. The link's transfer time is added to it.
FORWARD_TIMEOUT_S = 10.0


class LocalExecutor(Protocol):
    """Executes a forwarded write on this controller."""

    async def execute(self, method: str, request: bytes, caller: Caller) -> bytes:
        """Calls the handler for `method` and returns its serialised response. Handler errors propagate."""

    async def audit_denial(self, method: str, caller: Caller, error: ServiceError | AccessDenied) -> None:
        """Records in the audit log that a peer's write or data request was denied."""


class WriteForwarder:
    """Sends and serves the forwarded writes of one replica.

    `next_hop` returns the session that leads to a given controller, or None if there is no route.
    """

    def __init__(self, replica: Replica, local: LocalExecutor, next_hop: Callable[[str], SessionDriver | None]) -> None:
        self._replica = replica
        self._local = local
        self._next_hop = next_hop
        self._pending_replies: dict[int, tuple[SessionDriver, asyncio.Future[sync_pb2.ForwardReply]]] = {}
        self._last_forward_id = 0
        #: The number of peer writes currently being executed or relayed, by incoming session.
        self._active_request_counts: Counter[SessionDriver] = Counter()

    def is_busy(self, driver: SessionDriver) -> bool:
        """Returns whether a session has forwarded writes in flight in either direction."""
        return self._active_request_counts[driver] > 0 or any(
            session is driver for session, _ in self._pending_replies.values()
        )

    def on_session_closed(self, driver: SessionDriver) -> None:
        """Fails all writes that are awaiting a response on a closed session with OUTCOME_UNKNOWN."""
        for forward_id, (session, future) in list(self._pending_replies.items()):
            if session is driver and not future.done():
                future.set_exception(_outcome_unknown_error(driver.session.peer))
                del self._pending_replies[forward_id]

    async def forward(self, controller: str, method: str, request: bytes, caller: Caller) -> bytes:
        """Forwards a write to another controller, and returns the serialised response.

        Args:
            controller: The ID of the controller that should execute the write.
            method: The full gRPC method name.
            request: The serialised request.
            caller: The original caller's identity and deadline, and the hops so far.

        Raises:
            ForwardedStatus: If the remote controller returned an error.
            NoRoute: If a link on the path is down.
            ServiceError: If the write could not be sent, or its outcome is unknown.
        """
        own_controller = self._replica.config.controller.id
        if (driver := self._next_hop(controller)) is not None:
            # The write must not overtake those it depends on, such as the creation of the node that it moves.
            await driver.deliver_bulk_writes()
            driver = self._next_hop(controller)
        if driver is None:
            raise NoRoute(controller, own_controller)
        if len(self._pending_replies) >= MAX_FORWARDS:
            raise _overloaded_error()
        if len(caller.via) >= MAX_HOPS or own_controller in caller.via:
            raise ServiceError(
                grpc.StatusCode.FAILED_PRECONDITION,
                "FORWARD_LOOP",
                f"forwarding loop: the write passed through {', '.join(caller.via)} without reaching "
                f"{controller}; these controllers disagree about the domain tree",
            )
        if len(request) > MAX_FORWARD_BYTES:
            raise ServiceError(
                grpc.StatusCode.INVALID_ARGUMENT,
                "TOO_LARGE",
                f"the request is too large to forward to {controller} ({len(request)} bytes, limit "
                f"{MAX_FORWARD_BYTES}); split it, or send it directly to {controller}",
                {"master_of_record": controller},
            )
        timeout_s = caller.remaining_s
        if timeout_s is None:
            timeout_s = driver.compute_link_timeout_s(FORWARD_TIMEOUT_S, len(request))
        self._last_forward_id += 1
        forward_id = self._last_forward_id
        future: asyncio.Future[sync_pb2.ForwardReply] = asyncio.get_running_loop().create_future()
        self._pending_replies[forward_id] = (driver, future)
        driver.send(
            sync_pb2.Frame(
                forward=sync_pb2.Forward(
                    id=forward_id,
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
                    unproven_at=caller.unproven_at,
                    allows_version_skew=caller.allows_version_skew,
                    certificate=caller.certificate,
                    time_fingerprint=caller.time_fingerprint,
                )
            )
        )
        try:
            reply = await asyncio.wait_for(future, timeout_s)
        except TimeoutError as error:
            raise _outcome_unknown_error(controller) from error
        finally:
            self._pending_replies.pop(forward_id, None)
        if reply.unroutable_at:
            raise NoRoute(controller, reply.unroutable_at)
        if reply.status_code != 0:
            raise ForwardedStatus(reply.status_code, reply.status_message, reply.status_details)
        return reply.response

    async def serve(self, driver: SessionDriver, forward: sync_pb2.Forward) -> None:
        """Executes or relays a write received from a peer, and sends the reply."""
        caller = Caller(
            forward.principal,
            f"controller:{driver.session.peer}",
            forward.timeout_ms / 1000,
            tuple(forward.via),
            forward.issued_by,
            tuple(forward.groups),
            justification=forward.justification,
            client=forward.client,
            unproven_at=forward.unproven_at,
            allows_version_skew=forward.allows_version_skew,
            certificate=forward.certificate if forward.HasField("certificate") else None,
            time_fingerprint=forward.time_fingerprint,
        )
        if self._replica.recovery.forbids(Action.GRANT_WITHOUT_PROOF):
            caller = caller._replace(unproven_at=self._replica.config.controller.id)
        parent = parse(forward.traceparent)
        with self._replica.telemetry.span("sync.forward", kind="SERVER", parent=parent):
            reply = await self._execute_or_relay(driver, forward, caller)
        # Flush so that the client can read its own write. The events of a relayed write arrive after its reply, so
        # batching must stay suspended for a while.
        next_hop = self._next_hop(forward.to_controller)
        is_local = forward.to_controller == self._replica.config.controller.id
        suspend_s = 0.0 if is_local or next_hop is None else next_hop.compute_link_timeout_s(FORWARD_TIMEOUT_S)
        if driver.is_child:
            driver.flush(suspend_s)
        else:
            driver.stop_pacing(suspend_s)
        driver.send(sync_pb2.Frame(forward_reply=reply))

    async def _execute_or_relay(
        self, driver: SessionDriver, forward: sync_pb2.Forward, caller: Caller
    ) -> sync_pb2.ForwardReply:
        reply = sync_pb2.ForwardReply(id=forward.id)
        self._active_request_counts[driver] += 1
        try:
            await self._admit(driver, forward, caller)
            is_local = forward.to_controller == self._replica.config.controller.id
            if is_local and forward.method == READ_POSITION:
                reply.response = read_position(self._replica.state, self._replica.identity, forward.request, caller)
            elif is_local:
                response = await self._local.execute(forward.method, forward.request, caller)
                if len(response) > MAX_FORWARD_BYTES:
                    raise ServiceError(
                        grpc.StatusCode.RESOURCE_EXHAUSTED,
                        "RESPONSE_TOO_LARGE",
                        f"{forward.method} was executed by {forward.to_controller}, but its response "
                        f"is too large to forward ({len(response)} bytes); read the resource to see "
                        "the result",
                    )
                reply.response = response
            else:
                reply.response = await self._relay(forward, caller, reply)
        except Exception as error:  # noqa: BLE001 every failure must reach the originating controller as a status
            status = error_to_status(error)
            reply.status_code = status.code
            reply.status_message = status.message
            reply.status_details = status.SerializeToString()
        finally:
            self._active_request_counts[driver] -= 1
            if not self._active_request_counts[driver]:
                del self._active_request_counts[driver]
        return reply

    async def _relay(self, forward: sync_pb2.Forward, caller: Caller, reply: sync_pb2.ForwardReply) -> bytes:
        """Relays a peer's write to the next hop.

        A routing failure is reported in a dedicated reply field, because a status code alone could also come from a
        master-of-record that has started to execute the write.
        """
        try:
            return await self.forward(forward.to_controller, forward.method, forward.request, caller)
        except NoRoute as error:
            reply.unroutable_at = error.unroutable_at
            raise

    async def _admit(self, driver: SessionDriver, forward: sync_pb2.Forward, caller: Caller) -> None:
        """Raises `ServiceError` if too many writes are in flight, or if the peer's identity claims are invalid.

        Invalid claims are audited, because they indicate a faulty or compromised peer.
        """
        if self._active_request_counts.total() > MAX_FORWARDS:
            raise _overloaded_error()
        error = self._validate_claims(driver, forward)
        if error is not None:
            # Attribute the audit entry to the peer, because the claimed user is not trusted.
            peer = Caller(caller.source, caller.source)
            await self._local.audit_denial(forward.method[:MAX_METHOD_LENGTH], peer, error)
            raise error

    def _validate_claims(self, driver: SessionDriver, forward: sync_pb2.Forward) -> ServiceError | None:
        """Validates the principal and route that a peer claims for a write. Returns an error, or None if valid.

        Authorization depends on these claims. A child may forward writes only for itself and its descendants, and only
        for users who were authenticated within the subtree of the first controller on the route.
        """
        authority_table = self._replica.state.authority
        peer, peer_domain = driver.session.peer, driver.session.peer_domain
        if not _has_valid_names(forward):
            return ServiceError(
                grpc.StatusCode.INVALID_ARGUMENT,
                "PRINCIPAL_MALFORMED",
                f"{peer} forwarded a write with an invalid principal, certificate or group list",
            )
        route_domains = [authority_table.find_domain_served_by(controller) for controller in forward.via]
        is_valid = 0 < len(forward.via) <= MAX_HOPS and forward.via[-1] == peer
        if driver.is_child:
            is_valid = is_valid and all(
                domain is not None and authority_table.is_within(domain, peer_domain) for domain in route_domains
            )
        if not is_valid:
            return ServiceError(
                grpc.StatusCode.PERMISSION_DENIED,
                "FORWARD_UNAUTHORIZED",
                f"{peer} forwarded a write with an invalid route "
                f"({', '.join(forward.via) or 'empty'}); a controller may forward writes only for "
                "itself and its descendants",
            )
        issuer, first_hop = forward.issued_by, route_domains[0] or ""
        for domain in filter(None, (issuer, *route_domains)):
            if message := lockout_message(self._replica.state, self._replica.identity.domain, domain):
                return ServiceError(grpc.StatusCode.PERMISSION_DENIED, "FORWARD_UNAUTHORIZED", message)
        is_unauthenticated = not issuer and self._replica.config.tls is not None
        if driver.is_child and (is_unauthenticated or (issuer and not authority_table.is_within(issuer, first_hop))):
            issuer_name = f"domain {issuer[:MAX_ID_LENGTH]}" if issuer else "no domain"
            return ServiceError(
                grpc.StatusCode.PERMISSION_DENIED,
                "FORWARD_UNAUTHORIZED",
                f"{forward.via[0]} forwarded a write for {forward.principal}, who was authenticated "
                f"by {issuer_name}, but it may forward writes upstream only for users of {first_hop} "
                "and its descendants; send the request directly to the upstream controller",
            )
        return None

    def on_reply(self, driver: SessionDriver, reply: sync_pb2.ForwardReply) -> None:
        """Completes a pending write with a peer's reply. Unsolicited replies are ignored."""
        pending = self._pending_replies.get(reply.id)
        if pending is not None and pending[0] is driver and not pending[1].done():
            pending[1].set_result(reply)


def _has_valid_names(forward: sync_pb2.Forward) -> bool:
    """Returns whether the caller's names and certificate are well-formed, and therefore safe to write to the log."""
    return (
        is_principal(forward.principal)
        and forward.certificate.ByteSize() <= MAX_CERTIFICATE_BYTES
        and len(forward.groups) <= MAX_GROUPS
        and all(is_member(group) for group in forward.groups)
    )


def _overloaded_error() -> ServiceError:
    return ServiceError(
        grpc.StatusCode.RESOURCE_EXHAUSTED,
        "OVERLOADED",
        f"too many concurrent forwarded writes (limit {MAX_FORWARDS}); nothing was changed, retry later",
        retry_after_ms=1000,
    )


def _outcome_unknown_error(controller: str) -> ServiceError:
    return ServiceError(
        grpc.StatusCode.UNAVAILABLE,
        "OUTCOME_UNKNOWN",
        f"the write was forwarded to {controller}, but no response was received; retry with the same request_id",
        {"master_of_record": controller},
        retry_after_ms=1000,
    )
