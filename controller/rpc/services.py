"""Binds the API's gRPC methods to their handlers.

A handler receives the request and the caller, and returns a response or yields a stream of responses. Handlers are
found by name: `GetGraph` is handled by the `get_graph` method of one of the service's parts.
"""

import re
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from copy import copy
from functools import partial
from typing import Any, Self

import grpc
from google.protobuf import message_factory
from google.protobuf.descriptor import FileDescriptor, MethodDescriptor
from google.protobuf.message import DecodeError, Message

from controller.auth.authorizer import Authorizer
from controller.auth.caller import Caller
from controller.errors.exceptions import ServiceError
from controller.replica.replica import Replica
from controller.rpc.calls import RejectionAudit, get_checked_caller, rpc_type_name
from controller.rpc.redaction import redact_watch
from controller.rpc.request_fields import check_times, reject_unknown_fields
from controller.rpc.token_anchors import TokenAnchors
from federation.errors import FederationError

Handler = Callable[[Any, Caller], Awaitable[Message] | AsyncIterator[Message]]


class ServicePart:
    """Base class for objects that implement some of a service's methods."""

    def __init__(self, replica: Replica) -> None:
        self._replica = replica
        self._state = replica.state
        self._own_domain = replica.config.controller.domain

    def with_replica(self, replica: Replica) -> Self:
        """Returns a copy of this part that reads and writes through another replica."""
        part = copy(self)
        ServicePart.__init__(part, replica)
        return part

    def handler(self, method: str) -> Handler | None:
        """Returns the handler of a method, such as "GetGraph", or None if this part does not handle it."""
        return getattr(self, re.sub(r"(?<!^)(?=[A-Z])", "_", method).lower(), None)


class Services:
    """The registry of a replica's client-facing services."""

    def __init__(self, replica: Replica) -> None:
        self._replica = replica
        self._anchors = TokenAnchors(replica)
        self._methods: dict[str, tuple[MethodDescriptor, Handler]] = {}

    def add(self, file: FileDescriptor, *parts: ServicePart, to: Sequence[grpc.aio.Server]) -> None:
        """Registers the service defined in `file` with the servers in `to`.

        Raises `NotImplementedError` if a method has no handler.
        """
        handlers = {}
        (service,) = file.services_by_name.values()
        for method in service.methods:
            handler = next(filter(None, (part.handler(method.name) for part in parts)), None)
            if handler is None:
                raise NotImplementedError(f"{service.full_name}/{method.name} has no handler")
            self._methods[f"/{service.full_name}/{method.name}"] = (method, handler)
            serve: Any = handler
            if "resume_token" in method.input_type.fields_by_name:
                serve = partial(self._anchors.watch, partial(redact_watch, serve))
            handlers[method.name] = _rpc_handler(self._replica, method, serve)
        for server in to:
            server.add_generic_rpc_handlers([grpc.method_handlers_generic_handler(service.full_name, handlers)])

    @property
    def names(self) -> list[str]:
        """The full names of the services."""
        return list(dict.fromkeys(name.split("/")[1] for name in self._methods))

    def bind(self, name: str, replica: Replica) -> Callable[[Any, Caller], Awaitable[Message]]:
        """Returns the handler of a unary method, given its full name, with another replica in place of this one."""
        handler: Any = self._methods[name][1]
        return partial(handler.__func__, handler.__self__.with_replica(replica))

    def find_write_handler(self, name: str) -> tuple[type[Message], Callable[..., Awaitable[Message]]] | None:
        """Returns the request type and handler of a forwardable write method, or None for any other method.

        A write method is a unary method whose request has a `request_id`.
        """
        method, handler = self._methods.get(name, (None, None))
        if method is None or method.client_streaming or method.server_streaming:
            return None
        if "request_id" not in method.input_type.fields_by_name:
            return None
        unary: Any = handler
        return message_factory.GetMessageClass(method.input_type), unary


def _rpc_handler(replica: Replica, method: MethodDescriptor, handler: Any) -> grpc.RpcMethodHandler[Any, Any]:
    if method.server_streaming:

        async def stream(request: Any, context: Any) -> AsyncIterator[Message]:
            async for response in handler(request, get_checked_caller(replica, context)):
                yield response

        call: Any = stream
    else:

        async def unary(request: Any, context: Any) -> Message:
            return await handler(request, get_checked_caller(replica, context))

        call = unary
    kind = rpc_type_name(method.client_streaming, method.server_streaming)
    return getattr(grpc, f"{kind}_rpc_method_handler")(
        call,
        request_deserializer=message_factory.GetMessageClass(method.input_type).FromString,
        response_serializer=_serialize_response,
    )


def _serialize_response(response: Message | bytes) -> bytes:
    """Serialises a response. Responses that many callers share may already be serialised."""
    return response if isinstance(response, bytes) else response.SerializeToString()


class LocalCalls:
    """Executes writes that other controllers forwarded, with the same handlers that serve clients."""

    def __init__(self, audit: RejectionAudit, authorizer: Authorizer, services: Services) -> None:
        self._audit = audit
        self._authorizer = authorizer
        self._services = services

    async def audit_denial(
        self, method: str, caller: Caller, error: ServiceError | FederationError, request: Any = None
    ) -> None:
        """Audits the rejection of a peer's request or a batch item. See `RejectionAudit.record` for the arguments.

        `request`, if given, supplies the resource name.
        """
        await self._audit.record(method, caller, error, request)

    async def execute(self, method: str, request: bytes, caller: Caller) -> bytes:
        """Executes a forwarded write and returns the serialised response.

        Raises the handler's errors, or `ServiceError` for an unknown method or malformed request. This controller
        audits rejections, because the forwarding controllers do not know the reason.
        """
        write = self._services.find_write_handler(method)
        if write is None:
            raise ServiceError(
                grpc.StatusCode.UNIMPLEMENTED,
                "METHOD_UNKNOWN",
                f"this controller does not support {method}; the forwarding controller runs a different version",
            )
        request_type, handler = write
        try:
            parsed = request_type.FromString(request)
        except DecodeError as error:
            raise ServiceError(
                grpc.StatusCode.INVALID_ARGUMENT, "MALFORMED", f"failed to parse the forwarded {method} request"
            ) from error
        reject_unknown_fields(parsed)
        try:
            check_times(parsed)
            self._authorizer.authorize(method, parsed, caller)
            response = await handler(parsed, caller)
        except FederationError as error:
            await self._audit.record(method, caller, error, parsed)
            raise
        return response.SerializeToString()
