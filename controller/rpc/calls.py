"""The gRPC interceptor: authentication, authorization, error mapping, and auditing of rejected requests."""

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
    get_current_identity,
    identity_scope,
    set_current_identity,
    uses_tls,
)
from controller.auth.identities import ClientIdentity, VerifiedIdentity
from controller.auth.methods import OPEN_SERVICES, PRESENT_GRANT, READ_METHODS, is_unscoped_list
from controller.auth.scope import updated_resource
from controller.errors.exceptions import AccessDenied, JournalClosed, JournalError, ServiceError
from controller.errors.status import abort, error_to_status
from controller.eventlog.errors import LogError
from controller.fleet.audit.entries import write_audit
from controller.fleet.enrollment.tokens import redact_tokens
from controller.pki.restore_proof import is_restore_proof
from controller.replica.replica import Replica
from controller.rpc.current_reads import READ_MODE_METADATA, ReadFreshnessChecker, report_index_lag
from controller.rpc.request_fields import check_times, reject_unknown_fields
from controller.rpc.watches import SUBTREES_CHANGED, build_token_expired_error
from controller.scheduling.time_slices import RPC_COUNTER
from controller.scheduling.token_bucket import TokenBucket
from controller.telemetry.calls import CallTelemetry
from federation.errors import FederationError
from federation.state.recovery import Action
from souverix.formats.bundle.errors import InvalidBundle
from souverix.id_fields import names_to_ids
from souverix.telemetry.context import current, extract_trace_context
from souverix.telemetry.port import NOOP_TELEMETRY, Telemetry
from souverix.trust.identity import Kind
from souverix.trust.principals import is_principal
from souverix.v1 import audit_pb2

_log = logging.getLogger(__name__)

#: Metadata key for the caller's principal. Trusted only on loopback without TLS. With TLS, the certificate or token
#: identifies the caller.
PRINCIPAL_METADATA = "souverix-principal"

#: Metadata keys for the audit log: the caller's percent-encoded justification, and its self-reported client type.
REASON_METADATA = "souverix-reason"
CLIENT_METADATA = "souverix-client"

#: Metadata key for the restore proof.
RESTORE_PROOF_METADATA = "souverix-restore-proof"

#: Metadata key that overrides the version skew check if its value is "true".
ALLOW_SKEW_METADATA = "souverix-allow-version-skew"

#: Metadata key for a digest of the inputs, such as "2h", from which a client computed the request's timestamps.
TIME_FINGERPRINT_METADATA = "souverix-time-fingerprint"

#: Metadata key with which the Python client says that it knows `WriteReceipt.unchanged`.
ACCEPT_METADATA = "souverix-accept"

ANONYMOUS = "user:anonymous"

#: Rate limit and burst for auditing rejected requests, so that a malicious or broken client cannot fill the log. The
#: next audit entry records how many rejections were suppressed.
REJECTIONS_PER_S = 5.0
REJECTIONS_BURST = 20

#: Maximum length of the message and resource in an audit entry, both of which may quote caller input.
MAX_TEXT_LENGTH = 1024


def get_caller(context: grpc.aio.ServicerContext[Any, Any]) -> Caller:
    """Builds the `Caller` for an RPC. Raises `ServiceError` for a malformed principal or a token sent without TLS."""
    headers = context.invocation_metadata() or ()
    metadata, identity = dict(headers), get_current_identity()
    principal, issued_by = ANONYMOUS, ""
    groups: tuple[str, ...] = ()
    if identity is not None:
        principal, issued_by, groups = identity.principal, identity.domain, identity.groups
    # Over TLS, only a certificate or token can identify the caller.
    elif not uses_tls(context):
        if AUTHORIZATION in metadata:
            raise ServiceError(
                grpc.StatusCode.UNAUTHENTICATED,
                "TOKEN_NOT_ACCEPTED",
                "the token was sent without TLS and may be compromised; obtain a new token and send it only over TLS",
            )
        principal = _parse_principal(metadata.get(PRINCIPAL_METADATA, ANONYMOUS))
    certificate = None
    if isinstance(identity, ClientIdentity) and identity.identity.kind is Kind.USER:
        certificate = identity.to_issuer_certificate()
    reason, client = metadata.get(REASON_METADATA), metadata.get(CLIENT_METADATA)
    return Caller(
        principal,
        context.peer(),
        context.time_remaining(),
        issued_by=issued_by,
        groups=groups,
        traceparent=current() or extract_trace_context(headers),
        justification=unquote(reason) if reason else "",
        client=str(client) if client in CLIENTS else "api",
        requires_current=READ_MODE_METADATA in metadata,
        allows_version_skew=metadata.get(ALLOW_SKEW_METADATA) == "true",
        certificate=certificate,
        is_first_release_cli=client in CLIENTS and client != "api" and ACCEPT_METADATA not in metadata,
        time_fingerprint=str(metadata.get(TIME_FINGERPRINT_METADATA, "")),
    )


def get_checked_caller(replica: Replica, context: grpc.aio.ServicerContext[Any, Any]) -> Caller:
    """Builds the `Caller` like `get_caller`, and checks its restore proof if `replica` needs one.

    Call this as soon as the RPC is authenticated. By the time that a write commits, the caller's revocation may have
    returned and ended the recovery.
    """
    caller = get_caller(context)
    if not replica.recovery.forbids(Action.GRANT_WITHOUT_PROOF):
        return caller
    proof = str(dict(context.invocation_metadata() or ()).get(RESTORE_PROOF_METADATA, ""))
    if is_restore_proof(proof, replica.signer.storage_key, replica.incarnation):
        return caller
    return caller._replace(unproven_at=replica.config.controller.id)


def _parse_principal(header_value: str | bytes) -> str:
    """Validates the principal that a caller claims on a plaintext connection. Raises `ServiceError`."""
    text = header_value.decode(errors="replace") if isinstance(header_value, bytes) else header_value
    if not is_principal(text):
        raise ServiceError(
            grpc.StatusCode.UNAUTHENTICATED,
            "PRINCIPAL_MALFORMED",
            f"invalid {PRINCIPAL_METADATA} metadata: expected a principal such as user:alice",
        )
    return text


#: An error caused by the request or its caller, as opposed to the controller's load, links or event log.
RequestRejection = FederationError | ServiceError | InvalidBundle

_REJECTION_CODES = (
    grpc.StatusCode.INVALID_ARGUMENT,
    grpc.StatusCode.PERMISSION_DENIED,
    grpc.StatusCode.FAILED_PRECONDITION,
    grpc.StatusCode.UNAUTHENTICATED,
)


def as_rejection(error: Exception) -> RequestRejection | None:
    """Returns `error` if it was caused by the request or its caller, and None otherwise."""
    if isinstance(error, (FederationError, InvalidBundle)):
        return error
    return error if isinstance(error, ServiceError) and error.code in _REJECTION_CODES else None


def _audits_every_rejection(method: str) -> bool:
    """Returns whether all rejected calls to `method` are audited.

    Reads and sessions are audited only if authentication or authorization fails.
    """
    return not (method in READ_METHODS or method.startswith(OPEN_SERVICES) or method.endswith("/Connect"))


_DENIAL_CODES = (code_pb2.PERMISSION_DENIED, code_pb2.FAILED_PRECONDITION, code_pb2.UNAUTHENTICATED)


class _MalformedRequest:
    """Placeholder for an unparsable request, so that it is rejected on the same code path as other invalid requests."""


def _defer_parse_errors(deserialize: Callable[[bytes], Any]) -> Callable[[bytes], Any]:
    def parse(data: bytes) -> Any:
        try:
            return deserialize(data)
        except DecodeError:
            return _MalformedRequest()

    return parse


def validate_request(request: Any) -> None:
    """Converts a request's resource names to plain IDs.

    Raises `ServiceError` or `InvalidWrite` if the request is unparsable, or has an unknown field or an invalid time.
    """
    if isinstance(request, _MalformedRequest):
        raise _build_malformed_request_error()
    if isinstance(request, Message):
        reject_unknown_fields(request)
        check_times(request)
        names_to_ids(request)


def _build_malformed_request_error() -> ServiceError:
    return ServiceError(
        grpc.StatusCode.INVALID_ARGUMENT,
        "MALFORMED",
        "failed to parse the request message; check that the client version is compatible with the controller",
    )


class MalformedFrame(DecodeError):
    """A message in a client stream could not be parsed. Reported as a client error."""


async def _validate_stream(requests: AsyncIterator[Any]) -> AsyncIterator[Any]:
    """Yields the messages of a client stream. Raises `MalformedFrame` for an unparsable message."""
    async for request in requests:
        if isinstance(request, _MalformedRequest):
            raise MalformedFrame("failed to parse a stream message")
        yield request


class Authenticator(Protocol):
    """Verifies the certificates and tokens of a listener's callers."""

    def authenticate(self, context: Any) -> Any:
        """Returns the verified identity of the caller. Raises `ClientRejected`."""

    def track(self, identity: Any, /) -> AbstractAsyncContextManager[None]:
        """Monitors the caller's credentials during an RPC. Raises `ClientRejected` if they become invalid."""


#: Name templates for the resource that a request creates, keyed by the request's ID field.
_RESOURCE_NAME_TEMPLATES = {
    "node_id": "nodes/{id}",
    "domain_id": "domains/{id}",
    "policy_id": "domains/{domain}/policies/{id}",
} | {f"{kind}_id": f"domains/{{domain}}/{kind}s/{{id}}" for kind in ("artifact", "binding", "relationship", "rollout")}


def _get_target_resource(request: Any, own_domain: str) -> str:
    """Returns the name of the resource that a request acts on, or an empty string."""
    if not isinstance(request, Message):
        return ""
    for field, template in _RESOURCE_NAME_TEMPLATES.items():
        if resource_id := getattr(request, field, ""):
            return template.format(domain=getattr(request, "domain", "") or own_domain, id=resource_id)
    if request.DESCRIPTOR.name.startswith("Update"):
        request = updated_resource(request)
    names = (getattr(request, field, "") for field in ("name", "node"))
    return next((value for value in names if isinstance(value, str) and value), "")


def rpc_type_name(request_streaming: bool, response_streaming: bool) -> str:
    """Returns gRPC's name for an RPC type, such as "unary_stream"."""
    return "_".join("stream" if is_streaming else "unary" for is_streaming in (request_streaming, response_streaming))


def _is_preview(caller: Caller, error: RequestRejection, request: Any) -> bool:
    """Returns whether the rejection is for a console form preview, which is not audited.

    As with reads, authentication and authorization failures are still audited.
    """
    return (
        caller.client == "console"
        and getattr(request, "validate_only", False)
        and not isinstance(error, (ClientRejected, AccessDenied))
        and error_to_status(error).code not in (code_pb2.PERMISSION_DENIED, code_pb2.UNAUTHENTICATED)
    )


class RejectionAudit:
    """Writes rejected requests to the audit log, with rate limiting."""

    def __init__(self, replica: Replica) -> None:
        self.replica = replica
        self._rate_limiter = TokenBucket(REJECTIONS_PER_S, REJECTIONS_BURST, time.monotonic())
        self._suppressed_count = 0

    async def record(self, method: str, caller: Caller, error: RequestRejection, request: Any = None) -> None:
        """Audits a rejected request on a best-effort basis. Never raises.

        Args:
            method: The full gRPC method name.
            caller: The rejected caller.
            error: The rejection, which supplies the outcome, reason and domain.
            request: The request, if available, which supplies the resource name.
        """
        if not self.replica.is_leader or _is_preview(caller, error, request):
            return
        if not self._rate_limiter.take(time.monotonic()):
            self._suppressed_count += 1
            return
        status = error_to_status(error)
        is_denied = status.code in _DENIAL_CODES
        metadata: Mapping[str, str] = getattr(error, "metadata", {})
        own_domain = self.replica.config.controller.domain
        subject, requested_resource = metadata.get("subject", ""), _get_target_resource(request, own_domain)
        resource = requested_resource if requested_resource.endswith(subject) else subject
        record = caller.audit_record(
            method,
            request,
            resource=redact_tokens((resource or metadata.get("domain", ""))[:MAX_TEXT_LENGTH]),
            reason=str(error.reason),
            message=redact_tokens(str(error)[:MAX_TEXT_LENGTH]),
            suppressed_count=self._suppressed_count,
        )
        record.outcome = audit_pb2.AUDIT_OUTCOME_DENIED if is_denied else audit_pb2.AUDIT_OUTCOME_REJECTED
        self._suppressed_count = 0
        hidden_domain = error.hidden_domain if isinstance(error, AccessDenied) else ""
        domain = hidden_domain or metadata.get("domain") or own_domain
        try:
            await self.replica.journal().submit(lambda proposal: write_audit(proposal, record, domain=domain))
        except JournalError, LogError, FederationError:
            self._suppressed_count += record.suppressed_count + 1


async def _stream_responses(
    handler: Any, request: Any, context: grpc.aio.ServicerContext[Any, Any], permission: PermissionCheck
) -> None:
    """Runs a server-streaming handler, rechecking the caller's permission before every response."""
    permission.enforce()
    argument = _validate_stream(request) if isinstance(request, AsyncIterator) else request
    responses = handler(argument, context)
    if not isinstance(responses, AsyncGenerator):
        await responses  # The handler writes to the context itself, as the health service does.
        return
    # Close the generator when the RPC ends, so that it releases its resources.
    async with contextlib.aclosing(responses):
        async for response in responses:
            permission.enforce()
            await context.write(response)


class PermissionCheck:
    """Authorizes one RPC throughout its lifetime. `authorizer` is None if RBAC is disabled."""

    def __init__(
        self, authorizer: Authorizer | None, method: str, request: Any, context: grpc.aio.ServicerContext[Any, Any]
    ) -> None:
        self._authorizer = authorizer if authorizer is not None and authorizer.enforced else None
        self._method = method
        self._request = request
        self._context = context
        # The authorizer can add a domain to the request later.
        self._is_unscoped = is_unscoped_list(method, request)
        self._version = -1
        #: The subtrees to which the caller's roles limited a list request without a domain when the RPC started.
        self._subtrees: list[str] | None = None

    def enforce(self) -> None:
        """Authorizes the RPC, unless permissions are unchanged since the last check.

        Raises `AccessDenied`, or `ServiceError` if a stream no longer covers the subtrees that its caller may list.
        """
        if self._authorizer is None or self._version == self._authorizer.version:
            return
        caller = get_caller(self._context)
        if self._is_unscoped:
            subtrees = self._authorizer.find_listed_subtrees(self._method, caller)
            has_started, has_lost_all = self._version >= 0, subtrees == []
            if has_started and subtrees != self._subtrees and not has_lost_all:
                raise build_token_expired_error(SUBTREES_CHANGED)
            self._subtrees = subtrees
        self._authorizer.authorize(self._method, self._request, caller)
        self._version = self._authorizer.version

    def can_read(self, domain: str) -> bool:
        """Returns whether the caller may read a domain's data."""
        return self._authorizer is None or self._authorizer.build_visibility_predicate(get_caller(self._context))(
            domain
        )


class CallInterceptor(grpc.aio.ServerInterceptor):
    """Authenticates and authorizes callers, converts exceptions to statuses, and audits rejected requests."""

    def __init__(
        self,
        audit: RejectionAudit,
        telemetry: Telemetry = NOOP_TELEMETRY,
        authenticator: Authenticator | None = None,
        *,
        authorizer: Authorizer | None = None,
        reads: ReadFreshnessChecker | None = None,
    ) -> None:
        self._audit = audit
        #: If None, responses carry no staleness metadata.
        self._reads = reads
        #: None if RBAC is disabled.
        self._authorizer = authorizer
        #: None without TLS.
        self._authenticator = authenticator
        self._telemetry = CallTelemetry(telemetry)
        #: Cache of wrapped handlers, by method name.
        self._wrapped_handlers: dict[str, Any] = {}

    async def intercept_service(
        self,
        continuation: Callable[[grpc.HandlerCallDetails], Awaitable[Any]],
        handler_call_details: grpc.HandlerCallDetails,
    ) -> Any:
        """Returns the wrapped handler for an RPC, or None if the method is unknown."""
        method = handler_call_details.method
        wrapped_handler = self._wrapped_handlers.get(method)
        if wrapped_handler is None:
            handler = await continuation(handler_call_details)
            if handler is None:
                return None
            wrapped_handler = self._wrapped_handlers[method] = self._wrap(method, handler)
        return wrapped_handler

    def _wrap(self, method: str, handler: Any) -> Any:
        kind = rpc_type_name(handler.request_streaming, handler.response_streaming)
        wrap = self._wrap_stream if handler.response_streaming else self._wrap_unary
        call = wrap(method, getattr(handler, kind))
        return getattr(grpc, f"{kind}_rpc_method_handler")(
            self._telemetry.instrument(method, call, spanned=kind != "stream_stream"),
            request_deserializer=_defer_parse_errors(handler.request_deserializer),
            response_serializer=handler.response_serializer,
        )

    def _wrap_unary(self, method: str, handler: Any) -> Any:
        async def call(request: Any, context: grpc.aio.ServicerContext[Any, Any]) -> Any:
            RPC_COUNTER.count += 1
            with identity_scope():
                try:
                    if method == PRESENT_GRANT:
                        validate_request(request)
                        return await handler(request, context)
                    identity = self._authenticate(context)
                    validate_request(request)
                    permission = PermissionCheck(self._authorizer, method, request, context)
                    permission.enforce()
                    if self._reads is not None:
                        await self._reads.check_freshness(method, request, context, permission.can_read)
                    if not isinstance(request, AsyncIterator):
                        with report_index_lag(context):
                            return await handler(request, context)
                    async with self._track(identity):
                        with report_index_lag(context):
                            return await handler(_validate_stream(request), context)
                except Exception as error:  # noqa: BLE001 every failure must reach the caller as a status
                    await self._abort_with_error(method, request, context, error)

        return call

    def _wrap_stream(self, method: str, handler: Any) -> Any:
        async def call(request: Any, context: grpc.aio.ServicerContext[Any, Any]) -> None:
            with identity_scope():
                try:
                    async with self._track(self._authenticate(context)):
                        validate_request(request)
                        permission = PermissionCheck(self._authorizer, method, request, context)
                        permission.enforce()
                        if self._reads is None:
                            await _stream_responses(handler, request, context, permission)
                            return
                        async with self._reads.while_fresh(method):
                            await self._reads.check_freshness(method, request, context, permission.can_read)
                            await _stream_responses(handler, request, context, permission)
                except Exception as error:  # noqa: BLE001 every failure must reach the caller as a status
                    await self._abort_with_error(method, request, context, error)

        return call

    def _authenticate(self, context: Any) -> VerifiedIdentity | None:
        """Authenticates the caller. Raises `ClientRejected`, after recording any known identity for the audit log."""
        if self._authenticator is None:
            return None
        try:
            identity: VerifiedIdentity = self._authenticator.authenticate(context)
        except ClientRejected as rejection:
            if rejection.client is not None:
                set_current_identity(rejection.client)
            raise
        set_current_identity(identity)
        return identity

    def _track(self, identity: VerifiedIdentity | None) -> AbstractAsyncContextManager[None]:
        if self._authenticator is None or identity is None:
            return contextlib.nullcontext()
        return self._authenticator.track(identity)

    async def _abort_with_error(
        self, method: str, request: Any, context: grpc.aio.ServicerContext[Any, Any], error: Exception
    ) -> None:
        if isinstance(error, (grpc.aio.AbortError, grpc.aio.InternalError)):
            raise error  # The RPC was already aborted, or the client disconnected.
        if isinstance(error, MalformedFrame):
            error = _build_malformed_request_error()
        if isinstance(error, NotImplementedError):
            error = ServiceError(
                grpc.StatusCode.UNIMPLEMENTED, "METHOD_UNKNOWN", f"{method} is not served by this controller"
            )
        if isinstance(error, JournalClosed):
            error.leader_address = await self._audit.replica.leader_hint.address()
        self._telemetry.record_rejection(getattr(error, "reason", "") or type(error).__name__)
        if error_to_status(error).code == code_pb2.INTERNAL:
            _log.exception("RPC failed", extra={"method": method}, exc_info=error)
        rejection = as_rejection(error)
        if rejection is not None and (
            _audits_every_rejection(method) or isinstance(rejection, (ClientRejected, AccessDenied))
        ):
            # The request may have been rejected before authentication, so the principal may be malformed too.
            with contextlib.suppress(ServiceError):
                await self._audit.record(method, get_caller(context), rejection, request)
        await abort(context, error)
