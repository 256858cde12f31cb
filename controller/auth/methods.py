"""The access rule of each method, read from the method's options in the contract (`souverix/v1/options.proto`)."""

from __future__ import annotations

import importlib
import pkgutil
from typing import Any, Final, NamedTuple

from google.protobuf import message_factory
from google.protobuf.descriptor import MethodDescriptor
from google.protobuf.descriptor_pb2 import MethodOptions
from google.protobuf.message import Message

from controller.auth.roles import Role
from controller.auth.scope import ScopeRule, scope_rule_of
from souverix import agent, internal, v1
from souverix.formatting import enum_name
from souverix.v1 import options_pb2

#: The generated modules of the contract, with and without services.
CONTRACT: Final = tuple(
    importlib.import_module(module.name)
    for package in (agent, internal, v1)
    for module in pkgutil.walk_packages(package.__path__, f"{package.__name__}.")
    if module.name.endswith("_pb2")
)

#: gRPC's own services. They reveal nothing about the federation.
OPEN_SERVICES: Final = (
    "/grpc.health.v1.Health/",
    "/grpc.reflection.v1alpha.ServerReflection/",
)

#: The only method whose callers need no known CA. Its request carries its own proof, and gives the caller nothing.
PRESENT_GRANT: Final = "/souverix.internal.v1.SyncService/PresentGrant"


class Rule(NamedTuple):
    """Who may call a method."""

    #: The least role. For methods that only machines or everybody may call: `ANYBODY`.
    role: Role
    #: Where the caller needs the role.
    scope: ScopeRule
    #: Kinds of machines, such as "node", that need no role. The service checks their identity.
    machines: frozenset[str] = frozenset()


#: The method of each request, by the request's type. The contract has one request type for each method.
_BY_REQUEST: Final = {
    method.input_type.full_name: method
    for module in CONTRACT
    for service in module.DESCRIPTOR.services_by_name.values()
    for method in service.methods
}


def _name_of(method: MethodDescriptor) -> str:
    return f"/{method.containing_service.full_name}/{method.name}"


def _rule_of(method: MethodDescriptor) -> Rule | None:
    options: Any = method.GetOptions().Extensions
    callers = {
        enum_name(options_pb2.Caller.DESCRIPTOR, each).lower()
        for each in options[options_pb2.callers]
    }
    if callers == {"anybody"}:
        return Rule(Role.ANYBODY, ScopeRule.ANYWHERE)
    role = Role(options[options_pb2.role])
    if role:
        return Rule(role, scope_rule_of(method, options[options_pb2.scope]), frozenset(callers))
    return Rule(Role.ANYBODY, ScopeRule.ANYWHERE, frozenset(callers)) if callers else None


#: The rule of each method, by its full name, such as "/souverix.v1.NodeService/GetNode". Other methods are denied.
METHODS: Final = {
    _name_of(method): rule
    for method in _BY_REQUEST.values()
    if (rule := _rule_of(method)) is not None
}

#: The full names of the methods that the contract declares free of side effects.
READ_METHODS: Final = frozenset(
    _name_of(method)
    for method in _BY_REQUEST.values()
    if method.GetOptions().idempotency_level == MethodOptions.NO_SIDE_EFFECTS
)


def method_of(request: Message) -> str:
    """Returns the full name of the method that takes this request."""
    return _name_of(_BY_REQUEST[request.DESCRIPTOR.full_name])


def response_to(request: Message, **fields: Any) -> Any:
    """Returns a new response of the method that takes this request."""
    method = _BY_REQUEST[request.DESCRIPTOR.full_name]
    return message_factory.GetMessageClass(method.output_type)(**fields)
