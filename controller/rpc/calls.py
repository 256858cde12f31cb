"""The path that all gRPC calls share: callers, permissions, the status of exceptions, and the audit of refusals."""

from __future__ import annotations

import contextlib
import logging
import time
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Mapping
from contextlib import AbstractAsyncContextManager
from typing import Any, Protocol
from urllib.parse import unquote

import grpc
from google.protobuf.message import DecodeError, Message
from google.rpc import code_pb2

from controller.auth.active_calls import ClientRejected
from controller.auth.authorizer import Authorizer
from controller.auth.caller import CLIENTS, Caller
from controller.auth.client_identity import (
    AUTHORIZATION,
    current_identity,
    identity_scope,
    set_current_identity,
    uses_tls,
)
from controller.auth.identities import VerifiedIdentity
from controller.auth.methods import OPEN_SERVICES, PRESENT_GRANT, READ_METHODS
from controller.auth.scope import updated_resource
from controller.errors.exceptions import AccessDenied, JournalClosed, JournalError, ServiceError
from controller.errors.status import abort, error_to_status
from controller.eventlog.errors import LogError
from controller.fleet.audit.entries import write_audit
from controller.replica.replica import Replica
from controller.rpc.current_reads import CurrentReads
from controller.rpc.request_fields import check_known, check_times, names_to_ids
from controller.scheduling.time_slices import CALLS
from controller.scheduling.token_bucket import TokenBucket
from controller.telemetry.calls import CallTelemetry
from federation.errors import FederationError
from souverix.formats.bundle.errors import BundleRefused
from souverix.telemetry.context import current, of_metadata
from souverix.telemetry.port import OFF, Telemetry
from souverix.trust.principals import is_principal
from souverix.v1 import audit_pb2

_log = logging.getLogger(__name__)

#: Metadata key that names the caller. It is trusted only on loopback without TLS; with TLS, the certificate
#: names the caller.
PRINCIPAL_METADATA = "souverix-principal"

#: Metadata keys for the audit log: the caller's reason, percent-encoded, and what its program declares itself to be.
REASON_METADATA = "souverix-reason"
CLIENT_METADATA = "souverix-client"

ANONYMOUS = "user:anonymous"

#: Refusals written to the audit log per second, and the burst allowed. The limit keeps a hostile or broken
#: caller from filling the log. The next entry counts the refusals that were left out.
REFUSALS_PER_S = 5.0
REFUSALS_BURST = 20

#: Maximum length of a refusal's text, in characters: the text may quote what the caller sent.
MAX_TEXT_LENGTH = 1024


def caller_of(context: grpc.aio.ServicerContext[Any, Any]) -> Caller:
    """Returns the caller. Raises `ServiceError` if the principal is malformed."""
    headers = context.invocation_metadata() or ()
    metadata, identity = dict(headers), current_identity()
    principal, issued_by = ANONYMOUS, ""
    groups: tuple[str, ...] = ()
    if identity is not None:
        principal, issued_by, groups = identity.principal, identity.domain, identity.groups
    # On a secured connection only a certificate or token names the caller.
    elif not uses_tls(context):
        if AUTHORIZATION in metadata:
            raise ServiceError(
                grpc.StatusCode.UNAUTHENTICATED,
                "TOKEN_NOT_ACCEPTED",
                "a token was sent without TLS and may be compromised; get a new one, and send tokens only over TLS",
            )
        principal = _claimed_principal(metadata.get(PRINCIPAL_METADATA, ANONYMOUS))
    reason, client = metadata.get(REASON_METADATA), metadata.get(CLIENT_METADATA)
    return Caller(
        principal,
        context.peer(),
        context.time_remaining(),
        issued_by=issued_by,
        groups=groups,
        traceparent=current() or of_metadata(headers),
        justification=unquote(reason) if reason else "",
        client=str(client) if client in CLIENTS else "api",
    )


def _claimed_principal(claimed: str | bytes) -> str:
    """Returns the principal that a caller states on a connection without TLS. Raises `ServiceError`."""
    text = claimed.decode(errors="replace") if isinstance(claimed, bytes) else claimed
    if not is_principal(text):
        raise ServiceError(
            grpc.StatusCode.UNAUTHENTICATED,
            "PRINCIPAL_MALFORMED",
            f"metadata {PRINCIPAL_METADATA} is not a principal such as user:alice",
        )
    return text


#: An error that is a decision against the caller. Other service errors describe the controller: its load,
#: its links, its log.
Refusal = FederationError | ServiceError | BundleRefused

_REFUSAL_CODES = (
    grpc.StatusCode.INVALID_ARGUMENT,
    grpc.StatusCode.PERMISSION_DENIED,
    grpc.StatusCode.FAILED_PRECONDITION,
    grpc.StatusCode.UNAUTHENTICATED,
)


def refusal_in(error: Exception) -> Refusal | None:
    """Returns the error if it is a decision against the caller, otherwise None."""
    if isinstance(error, (FederationError, BundleRefused)):
        return error
    return error if isinstance(error, ServiceError) and error.code in _REFUSAL_CODES else None


def _audits_every_refusal(method: str) -> bool:
    """Returns False for reads and sessions, which are audited only if authentication or authorization fails."""
    return not (
        method in READ_METHODS or method.startswith(OPEN_SERVICES) or method.endswith("/Connect")
    )


_DENIAL_CODES = (code_pb2.PERMISSION_DENIED, code_pb2.FAILED_PRECONDITION, code_pb2.UNAUTHENTICATED)


class _Malformed:
    """Replaces a request that could not be parsed, so that it is refused in the same place as other requests."""


def _lenient(deserialize: Callable[[bytes], Any]) -> Callable[[bytes], Any]:
    def parse(data: bytes) -> Any:
        try:
            return deserialize(data)
        except DecodeError:
            return _Malformed()

    return parse


def _check_parsed(request: Any) -> None:
    """Refuses unparsable requests, unknown fields and invalid times. Replaces resource names by plain ids."""
    if isinstance(request, _Malformed):
        raise _malformed()
    if isinstance(request, Message):
        check_known(request)
        check_times(request)
        names_to_ids(request)


def _malformed() -> ServiceError:
    return ServiceError(
        grpc.StatusCode.INVALID_ARGUMENT,
        "MALFORMED",
        "the request is not a message of this method; is the client of another version?",
    )


class MalformedFrame(DecodeError):
    """A frame in a caller's stream is not a message of the method: the caller's fault, not ours."""


async def _parsed(requests: AsyncIterator[Any]) -> AsyncIterator[Any]:
    """Yields the requests of a caller's stream. Raises `MalformedFrame`."""
    async for request in requests:
        if isinstance(request, _Malformed):
            raise MalformedFrame("a frame is not a message of this method")
        yield request


class Authenticator(Protocol):
    """Verifies the certificates and tokens of a listener's callers."""

    def of_call(self, context: Any) -> Any:
        """Returns the verified identity of the caller. Raises `ClientRejected`."""

    def track(self, identity: Any, /) -> AbstractAsyncContextManager[None]:
        """Keeps the call active during the block. Raises `ClientRejected` once the certificate or token is invalid."""


#: The name of what a request creates, by the field with its id.
_CREATED = {
    "node_id": "nodes/{id}",
    "domain_id": "domains/{id}",
    "policy_id": "domains/{domain}/policies/{id}",
} | {
    f"{kind}_id": f"domains/{{domain}}/{kind}s/{{id}}"
    for kind in ("artifact", "binding", "relationship", "rollout")
}


def _resource_of(request: Any, own_domain: str) -> str:
    """Returns the resource that a request names, or an empty string."""
    if not isinstance(request, Message):
        return ""
    for field, name in _CREATED.items():
        if id := getattr(request, field, ""):
            return name.format(domain=getattr(request, "domain", "") or own_domain, id=id)
    if request.DESCRIPTOR.name.startswith("Update"):
        request = updated_resource(request)
    names = (getattr(request, field, "") for field in ("name", "node"))
    return next((each for each in names if isinstance(each, str) and each), "")


def kind_of_call(request_streaming: bool, response_streaming: bool) -> str:
    """Returns gRPC's name for a kind of call, such as "unary_stream"."""
    return "_".join(
        "stream" if each else "unary" for each in (request_streaming, response_streaming)
    )


def _is_preview(caller: Caller, error: Refusal, request: Any) -> bool:
    """Tells whether the console has only shown a form. As with reads, missing rights are audited all the same."""
    return (
        caller.client == "console"
        and getattr(request, "validate_only", False)
        and not isinstance(error, (ClientRejected, AccessDenied))
        and error_to_status(error).code
        not in (code_pb2.PERMISSION_DENIED, code_pb2.UNAUTHENTICATED)
    )


class RefusalAudit:
    """Writes refused calls to the audit log, at a limited rate."""

    def __init__(self, replica: Replica) -> None:
        self.replica = replica
        self._rate = TokenBucket(REFUSALS_PER_S, REFUSALS_BURST, time.monotonic())
        self._suppressed = 0

    async def note(self, method: str, caller: Caller, error: Refusal, request: Any = None) -> None:
        """Records a refusal and the resource that the request named. Never raises."""
        if not self.replica.is_leader or _is_preview(caller, error, request):
            return
        if not self._rate.take(time.monotonic()):
            self._suppressed += 1
            return
        status = error_to_status(error)
        denied = status.code in _DENIAL_CODES
        metadata: Mapping[str, str] = getattr(error, "metadata", {})
        own_domain = self.replica.config.controller.domain
        subject, named = metadata.get("subject", ""), _resource_of(request, own_domain)
        resource = named if named.endswith(subject) else subject
        record = caller.audit_record(
            method,
            request,
            resource=(resource or metadata.get("domain", ""))[:MAX_TEXT_LENGTH],
            reason=str(error.reason),
            message=str(error)[:MAX_TEXT_LENGTH],
            suppressed_count=self._suppressed,
        )
        record.outcome = (
            audit_pb2.AUDIT_OUTCOME_DENIED if denied else audit_pb2.AUDIT_OUTCOME_REJECTED
        )
        self._suppressed = 0
        hidden_domain = error.hidden_domain if isinstance(error, AccessDenied) else ""
        domain = hidden_domain or metadata.get("domain") or own_domain
        try:
            await self.replica.journal().submit(lambda p: write_audit(p, record, domain=domain))
        except (JournalError, LogError, FederationError):
            self._suppressed += record.suppressed_count + 1


async def _answer(
    inner: Any,
    request: Any,
    context: grpc.aio.ServicerContext[Any, Any],
    permission: PermissionCheck,
) -> None:
    """Answers a call with a stream of responses."""
    permission.renew()
    argument = _parsed(request) if isinstance(request, AsyncIterator) else request
    responses = inner(argument, context)
    if not isinstance(responses, AsyncGenerator):
        await responses  # The handler writes to the context itself, as the health service does.
        return
    # Close the generator when the call ends; otherwise it would keep its resources.
    async with contextlib.aclosing(responses):
        async for response in responses:
            permission.renew()
            await context.write(response)


class PermissionCheck:
    """Checks one call's permission. `authorizer` is None if roles are not enforced."""

    def __init__(
        self,
        authorizer: Authorizer | None,
        method: str,
        request: Any,
        context: grpc.aio.ServicerContext[Any, Any],
    ) -> None:
        self._authorizer = authorizer if authorizer is not None and authorizer.enforced else None
        self._method = method
        self._request = request
        self._context = context
        self._version = -1

    def renew(self) -> None:
        """Checks the permission, and again whenever permissions have changed. Raises `AccessDenied`."""
        if self._authorizer is None or self._version == self._authorizer.version:
            return
        self._authorizer.admit(self._method, self._request, caller_of(self._context))
        self._version = self._authorizer.version

    def sees(self, domain: str) -> bool:
        """Returns whether the caller may read a domain's data."""
        return self._authorizer is None or self._authorizer.sees(caller_of(self._context))(domain)


class CallInterceptor(grpc.aio.ServerInterceptor):
    """Identifies callers, turns exceptions into a status, and audits refused changes and refused callers."""

    def __init__(
        self,
        audit: RefusalAudit,
        telemetry: Telemetry = OFF,
        authenticator: Authenticator | None = None,
        *,
        authorizer: Authorizer | None = None,
        reads: CurrentReads | None = None,
    ) -> None:
        self._audit = audit
        #: None: callers are not told how old answers are.
        self._reads = reads
        #: None: roles are not enforced.
        self._authorizer = authorizer
        #: None without TLS.
        self._authenticator = authenticator
        self._telemetry = CallTelemetry(telemetry)
        #: Wrapped handlers by method; a wrapper is the same for every call.
        self._wrapped: dict[str, Any] = {}

    async def intercept_service(
        self,
        continuation: Callable[[grpc.HandlerCallDetails], Awaitable[Any]],
        handler_call_details: grpc.HandlerCallDetails,
    ) -> Any:
        """Returns the wrapped handler of a call's method, or None for an unknown method."""
        method = handler_call_details.method
        wrapped = self._wrapped.get(method)
        if wrapped is None:
            handler = await continuation(handler_call_details)
            if handler is None:
                return None
            wrapped = self._wrapped[method] = self._wrap(method, handler)
        return wrapped

    def _wrap(self, method: str, handler: Any) -> Any:
        kind = kind_of_call(handler.request_streaming, handler.response_streaming)
        wrap = self._stream if handler.response_streaming else self._unary
        call = wrap(method, getattr(handler, kind))
        return getattr(grpc, f"{kind}_rpc_method_handler")(
            self._telemetry.recorded(method, call, spanned=kind != "stream_stream"),
            request_deserializer=_lenient(handler.request_deserializer),
            response_serializer=handler.response_serializer,
        )

    def _unary(self, method: str, inner: Any) -> Any:
        async def call(request: Any, context: grpc.aio.ServicerContext[Any, Any]) -> Any:
            CALLS.count += 1
            with identity_scope():
                try:
                    if method == PRESENT_GRANT:
                        _check_parsed(request)
                        return await inner(request, context)
                    identity = self._authenticate(context)
                    _check_parsed(request)
                    permission = PermissionCheck(self._authorizer, method, request, context)
                    permission.renew()
                    if self._reads is not None:
                        await self._reads.begin(method, request, context, permission.sees)
                    if not isinstance(request, AsyncIterator):
                        return await inner(request, context)
                    async with self._track(identity):
                        return await inner(_parsed(request), context)
                except Exception as error:  # noqa: BLE001 every failure must reach the caller as a status
                    await self._refuse(method, request, context, error)

        return call

    def _stream(self, method: str, inner: Any) -> Any:
        async def call(request: Any, context: grpc.aio.ServicerContext[Any, Any]) -> None:
            with identity_scope():
                try:
                    async with self._track(self._authenticate(context)):
                        _check_parsed(request)
                        permission = PermissionCheck(self._authorizer, method, request, context)
                        permission.renew()
                        if self._reads is None:
                            await _answer(inner, request, context, permission)
                            return
                        async with self._reads.while_fresh(method):
                            await self._reads.begin(method, request, context, permission.sees)
                            await _answer(inner, request, context, permission)
                except Exception as error:  # noqa: BLE001 every failure must reach the caller as a status
                    await self._refuse(method, request, context, error)

        return call

    def _authenticate(self, context: Any) -> VerifiedIdentity | None:
        """Identifies the caller, also for a refusal that may follow. Raises `ClientRejected`."""
        if self._authenticator is None:
            return None
        try:
            identity: VerifiedIdentity = self._authenticator.of_call(context)
        except ClientRejected as refusal:
            if refusal.client is not None:
                set_current_identity(refusal.client)
            raise
        set_current_identity(identity)
        return identity

    def _track(self, identity: VerifiedIdentity | None) -> AbstractAsyncContextManager[None]:
        if self._authenticator is None or identity is None:
            return contextlib.nullcontext()
        return self._authenticator.track(identity)

    async def _refuse(
        self,
        method: str,
        request: Any,
        context: grpc.aio.ServicerContext[Any, Any],
        error: Exception,
    ) -> None:
        if isinstance(error, (grpc.aio.AbortError, grpc.aio.InternalError)):
            raise error  # Already refused, or the caller disconnected before it got the response.
        if isinstance(error, MalformedFrame):
            error = _malformed()
        if isinstance(error, NotImplementedError):
            error = ServiceError(
                grpc.StatusCode.UNIMPLEMENTED,
                "METHOD_UNKNOWN",
                f"{method} is not served by this controller",
            )
        if isinstance(error, JournalClosed):
            error.leader_address = await self._audit.replica.leader_hint.address()
        self._telemetry.refused(getattr(error, "reason", "") or type(error).__name__)
        if error_to_status(error).code == code_pb2.INTERNAL:
            _log.exception("RPC failed", extra={"method": method}, exc_info=error)
        refusal = refusal_in(error)
        if refusal is not None and (
            _audits_every_refusal(method) or isinstance(refusal, (ClientRejected, AccessDenied))
        ):
            # The request may be refused before its caller is identified, and the principal may be malformed
            # too.
            with contextlib.suppress(ServiceError):
                await self._audit.note(method, caller_of(context), refusal, request)
        await abort(context, error)
