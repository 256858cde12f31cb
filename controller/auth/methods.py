"""Per-method access rules and inputs, read from the method options in the API schema (`souverix/v1/options.proto`)."""

import importlib
import pkgutil
from typing import Any, Final, NamedTuple

from google.protobuf import message_factory
from google.protobuf.descriptor import MethodDescriptor
from google.protobuf.descriptor_pb2 import MethodOptions
from google.protobuf.message import Message

from controller.auth.roles import Role
from controller.auth.scope import ScopeRule, infer_scope_rule
from souverix import agent, internal, v1
from souverix.formatting import enum_name
from souverix.v1 import options_pb2

#: All generated protobuf modules of the API, including modules without services.
API_MODULES: Final = tuple(
    importlib.import_module(module.name)
    for package in (agent, internal, v1)
    for module in pkgutil.walk_packages(package.__path__, f"{package.__name__}.")
    if module.name.endswith("_pb2")
)

#: Standard gRPC services that require no role, because they reveal nothing about the federation.
OPEN_SERVICES: Final = ("/grpc.health.v1.Health/", "/grpc.reflection.v1alpha.ServerReflection/")

#: The only method that accepts callers from an unknown CA. The request carries its own proof, and a successful call
#: gives the caller no access.
PRESENT_GRANT: Final = "/souverix.internal.v1.SyncService/PresentGrant"


class AccessRule(NamedTuple):
    """Specifies who may call a method."""

    #: The minimum role, or `ANYBODY` for unrestricted and machine-only methods.
    role: Role
    #: Selects the domains in which the role is required.
    scope: ScopeRule
    #: Kinds of machines, such as "node", that need no role. The service checks their identity.
    machines: frozenset[str] = frozenset()
    #: Whether the role in a descendant domain is sufficient. The service then limits the request to that subtree.
    admits_descendants: bool = False


#: Maps each request type to its method. Every method has its own request type.
_METHODS_BY_REQUEST_TYPE: Final = {
    method.input_type.full_name: method
    for module in API_MODULES
    for service in module.DESCRIPTOR.services_by_name.values()
    for method in service.methods
}


def _full_method_name(method: MethodDescriptor) -> str:
    return f"/{method.containing_service.full_name}/{method.name}"


def _read_access_rule(method: MethodDescriptor) -> AccessRule | None:
    options: Any = method.GetOptions().Extensions
    callers = {enum_name(options_pb2.Caller.DESCRIPTOR, caller).lower() for caller in options[options_pb2.callers]}
    if callers == {"any"}:
        return AccessRule(Role.ANYBODY, ScopeRule.ANYWHERE)
    role = Role(options[options_pb2.role])
    if role:
        scope = options[options_pb2.scope]
        return AccessRule(
            role,
            infer_scope_rule(method, scope),
            frozenset(callers),
            admits_descendants=scope == options_pb2.SCOPE_INHERITED,
        )
    return AccessRule(Role.ANYBODY, ScopeRule.ANYWHERE, frozenset(callers)) if callers else None


#: Access rules by full method name, such as "/souverix.v1.NodeService/GetNode". Unlisted methods are denied.
METHODS: Final = {
    _full_method_name(method): rule
    for method in _METHODS_BY_REQUEST_TYPE.values()
    if (rule := _read_access_rule(method)) is not None
}

#: The full names of the methods that the API schema marks as free of side effects.
READ_METHODS: Final = frozenset(
    _full_method_name(method)
    for method in _METHODS_BY_REQUEST_TYPE.values()
    if method.GetOptions().idempotency_level == MethodOptions.NO_SIDE_EFFECTS
)


def _read_inputs(method: MethodDescriptor) -> options_pb2.ReadInputs:
    options: Any = method.GetOptions().Extensions
    inputs: options_pb2.ReadInputs = options[options_pb2.reads]
    return inputs


#: The `reads` option by full method name. It is empty for writes.
READ_INPUTS: Final = {_full_method_name(method): _read_inputs(method) for method in _METHODS_BY_REQUEST_TYPE.values()}


def method_for_request(request: Message) -> str:
    """Returns the full name of the method that accepts this request type."""
    return _full_method_name(_METHODS_BY_REQUEST_TYPE[request.DESCRIPTOR.full_name])


def is_unscoped_list(method: str, request: Any) -> bool:
    """Returns whether a request lists or watches all domains in which its caller has the method's role."""
    rule = METHODS.get(method)
    return rule is not None and rule.scope is ScopeRule.LISTED and not request.domain


def create_response(request: Message, **fields: Any) -> Any:
    """Creates a response message of the type that corresponds to `request`."""
    method = _METHODS_BY_REQUEST_TYPE[request.DESCRIPTOR.full_name]
    return message_factory.GetMessageClass(method.output_type)(**fields)
