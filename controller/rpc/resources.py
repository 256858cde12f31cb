"""Generic create, get, list, watch, update and delete handlers for resources (`controller/fleet/resource.py`).

A subclass sets `kind` and overrides hooks for kind-specific behaviour. Its messages must use the API's standard fields:
`domain`, `{resource}_id`, `spec`, `name`, `etag`, `update_mask` and `resume_token`. See docs/develop/code.md
for how to add a resource kind.
"""

from collections.abc import AsyncGenerator, Awaitable, Callable, Iterable, Iterator, Sequence
from typing import Any, ClassVar

from google.protobuf.message import Message

from controller.auth.caller import Caller
from controller.auth.methods import create_response
from controller.fleet.provenance import describe_manual_deletion
from controller.fleet.resource import ResourceKind
from controller.fleet.state_view import StateView, exists, timestamp
from controller.fleet.twin.domain import check_domain
from controller.fleet.twin.field_masks import apply_update_mask, split_update_mask
from controller.replica.node_rules import check_etag
from controller.replica.replica import Replica
from controller.replica.writes import WriteContext
from controller.rpc.admission.table import RULES
from controller.rpc.missed_writes import MissedWrites
from controller.rpc.paging import paginate
from controller.rpc.scopes import DomainScope
from controller.rpc.services import Handler, ServicePart
from controller.rpc.watches import SharedInputs, Watch, to_watch_response
from controller.rpc.writes import write
from federation.errors import AlreadyExists, InvalidField
from federation.events.aspects import EXISTENCE
from federation.events.identifiers import Key
from federation.limits.values import check_id, check_labels, check_text
from federation.state.applied import AppliedCommit
from souverix.internal.v1 import records_pb2


class ResourceMethods[M: Message](ServicePart):
    """The standard API methods for one resource kind."""

    kind: ClassVar[ResourceKind[Any]]
    #: The collections whose records affect the computed fields. See `find_dependents`.
    input_collections: ClassVar[tuple[str, ...]] = ()
    #: Whether the creator's certificate is stored with a resource, because revoking it must stop the resource.
    records_certificate: ClassVar[bool] = False

    @property
    def needs_authority(self) -> bool:
        """Whether writes are forwarded to the master-of-record. False for kinds that require no autonomy flag."""
        rule = RULES.get(self.kind.aspect)
        return rule is None or bool(rule.permissions)

    def handler(self, method: str) -> Handler | None:
        """Returns the handler for a method such as "CreatePolicy", or None if this class does not implement it."""
        handler = super().handler(method)
        noun = self.kind.message.DESCRIPTOR.name
        plural = f"{noun[:-1]}ies" if noun[-1] == "y" and noun[-2] != "e" else f"{noun}s"
        for verb in ("Create", "Get", "Update", "Delete"):
            if handler is None and method == verb + noun:
                return getattr(self, verb.lower(), None)
        if handler is None and method in (f"List{plural}", f"Watch{plural}"):
            return getattr(self, method.removesuffix(plural).lower(), None)
        return handler

    # Hooks for subclasses.

    def check(self, spec: Any) -> None:
        """Validates a spec. Raises `InvalidWrite`."""

    async def complete(self, domain: str, spec: Any) -> Any:
        """Returns the spec to store for a new resource, with the fields that the controller sets."""
        return spec

    def preserve_fields(self, request: Any, old: Any, new: Any) -> None:
        """Copies fields that must survive an update from the `old` spec to the `new` spec."""

    def fill_computed_fields(self, resource: M, state_view: StateView, subject: str) -> None:
        """Populates a resource's computed fields."""

    def restrict(self, resource: M, caller: Caller) -> M | None:
        """Returns the part of a resource that the caller may read, or None to hide it. May modify `resource`."""
        return resource

    def matches(self, request: Any, resource: M) -> bool:
        """Returns whether the resource matches a list or watch request."""
        return True

    def candidates(self, request: Any, scope: DomainScope) -> Sequence[str]:
        """Returns the sorted names of all resources that may match a list or watch request."""
        return self.kind.list_names(self._state, scope.domains())

    def find_dependents(self, keys: Sequence[Key]) -> Iterable[tuple[str, str]]:
        """Returns the domain and subject of each resource whose computed fields depend on any of `keys`."""
        return ()

    # The standard methods.

    async def create(self, request: Any, caller: Caller) -> Any:
        """Creates a resource. The ID of a deleted resource can be reused.

        Raises `InvalidField` if the spec is missing, and `AlreadyExists` if the ID is in use.
        """
        domain = check_id(request.domain, "domain")
        field = f"{self._get_resource_field_name(create_response(request))}_id"
        subject = self.kind.subject(check_id(getattr(request, field), field))
        if not request.HasField("spec"):
            raise InvalidField("spec", "is required")
        self._validate(request.spec)
        spec = await self.complete(domain, request.spec)

        def decide(context: WriteContext) -> None:
            check_domain(context.proposal, domain)
            if exists(context.proposal, domain, subject):
                name = self.kind.name(domain, subject)
                raise AlreadyExists(f"{name} already exists; update it or choose another ID", subject=name)
            existence = records_pb2.Existence(
                exists=True,
                time=timestamp(context.proposal.wall_ms),
                issuer_certificate=caller.certificate if self.records_certificate else None,
            )
            context.write(domain, subject, EXISTENCE, existence)
            context.write(domain, subject, self.kind.aspect, spec)

        return await self.write(request, caller, domain, subject, decide)

    async def update(self, request: Any, caller: Caller) -> Any:
        """Updates the spec fields in the update mask, or the populated fields if there is no mask."""
        resource = getattr(request, self._get_resource_field_name(request))
        self.kind.parse_name(resource.name)
        mask = split_update_mask(request, resource, "spec")["spec"]

        def apply(context: WriteContext, old: Any) -> Any:
            new = apply_update_mask(mask, old, resource.spec)
            self.preserve_fields(request, old, new)
            self._validate(new)
            return new

        return await self.replace(request, caller, resource, apply)

    async def delete(self, request: Any, caller: Caller) -> Any:
        """Deletes a resource."""
        domain, subject = self.kind.parse_name(request.name)
        reason = getattr(request, "reason", "")
        check_text(reason, "reason")

        def decide(context: WriteContext) -> None:
            self._current_value(context.proposal, domain, subject, request.etag)
            now = timestamp(context.proposal.wall_ms)
            existence = records_pb2.Existence(exists=False, reason=reason, time=now)
            context.write(domain, subject, EXISTENCE, existence)

        return await self.write(request, caller, domain, subject, decide)

    async def get(self, request: Any, caller: Caller) -> Any:
        """Returns one resource."""
        reply, resource = create_response(request), self.get_or_raise(request.name)
        getattr(reply, self._get_resource_field_name(reply)).CopyFrom(resource)
        return reply

    async def list(self, request: Any, caller: Caller) -> Any:
        """Returns a page of resources, ordered by name."""
        view = _ResourceView(self, self._replica, request, caller)
        return paginate(request, view.items(), view.show)

    async def watch(self, request: Any, caller: Caller) -> AsyncGenerator[Any]:
        """Yields all resources, then every change."""
        response_type = type(create_response(request))
        async for event in self.create_watch(request, caller).events(request.resume_token):
            yield to_watch_response(event, response_type)

    # Helpers for custom methods in subclasses.

    def create_watch(
        self, request: Any, caller: Caller, poll: Callable[[], Awaitable[Iterable[str]]] | None = None
    ) -> Watch[M]:
        """Returns a watch on the resources that a request selects. See `Watch` for `poll`."""
        view = _ResourceView(self, self._replica, request, caller)
        inputs = SharedInputs({"domains", *self.input_collections}, view.find_dependents)
        return Watch(self._replica, view, request, poll, shared_inputs=inputs)

    def read(self, state_view: StateView, domain: str, subject: str) -> M | None:
        """Returns a resource including its computed fields, or None if it does not exist."""
        resource: M | None = self.kind.read(state_view, domain, subject)
        if resource is not None:
            self.fill_computed_fields(resource, state_view, subject)
        return resource

    def get_or_raise(self, name: str) -> M:
        """Returns the resource with this name. Raises `InvalidWrite` or `NotFound`."""
        domain, subject = self.kind.parse_name(name)
        resource = self.read(self._state, domain, subject)
        if resource is None:
            deletion = describe_manual_deletion(self._state, domain, subject)
            raise self.kind.not_found_error(domain, subject, **deletion)
        return resource

    async def replace(
        self, request: Any, caller: Caller, target: Any, change: Callable[[WriteContext, Any], Any]
    ) -> Any:
        """Replaces the value of the resource `target.name`, provided that its etag still matches `target.etag`.

        `change` computes the new value from the current value, and may raise a `FederationError` to reject the write.
        """
        domain, subject = self.kind.parse_name(target.name)

        def decide(context: WriteContext) -> None:
            current_value = self._current_value(context.proposal, domain, subject, target.etag)
            context.write(domain, subject, self.kind.aspect, change(context, current_value))

        return await self.write(request, caller, domain, subject, decide)

    async def write(
        self,
        request: Any,
        caller: Caller,
        domain: str,
        subject: str,
        decide: Callable[[WriteContext], None],
        *,
        needs_authority: bool = True,
    ) -> Any:
        """Commits the writes made by `decide` and returns a response that contains the resource.

        With `needs_authority=False`, the write is committed locally instead of being forwarded to the master-of-record.
        """

        def fill_response(state_view: StateView, reply: Any) -> None:
            field = self._get_resource_field_name(reply)
            resource = self.read(state_view, domain, subject) if field else None
            # If this is a retry, the resource may have been deleted since the original request.
            if resource is not None:
                getattr(reply, field).CopyFrom(resource)

        needs_authority = needs_authority and self.needs_authority
        name = self.kind.name(domain, subject)
        return await write(
            self._replica, request, caller, domain, name, decide, fill_response, needs_authority=needs_authority
        )

    def _validate(self, spec: Any) -> None:
        """Validates the spec's labels and runs the kind-specific checks. Raises `InvalidWrite`."""
        check_labels(getattr(spec, "labels", {}), "spec")
        self.check(spec)

    def _current_value(self, state_view: StateView, domain: str, subject: str, etag: str) -> Any:
        """Checks the etag and returns the current value. Raises `NotFound` or `EtagMismatch`."""
        if not self.kind.exists(state_view, domain, subject):
            raise self.kind.not_found_error(domain, subject)
        check_etag(etag, self.kind.etag(state_view, domain, subject), self.kind.name(domain, subject))
        current = self.kind.aspect.read(state_view, domain, subject)
        return self.kind.message().spec if current is None else current

    def _get_resource_field_name(self, message: Message) -> str:
        """Returns the name of the field in `message` that has this resource type, or an empty string."""
        kind = self.kind.message.DESCRIPTOR.full_name
        fields = message.DESCRIPTOR.fields
        return next((field.name for field in fields if field.message_type and field.message_type.full_name == kind), "")


class _ResourceView[M: Message]:
    """The resources selected by a list or watch request. The constructor raises `InvalidWrite` or `NotFound`."""

    def __init__(self, methods: ResourceMethods[M], replica: Replica, request: Any, caller: Caller) -> None:
        self._methods, self._caller = methods, caller
        self._state = replica.state
        is_resumed = bool(getattr(request, "resume_token", ""))
        self._scope = DomainScope(replica, request, caller, include_deleted=is_resumed)
        self._request = request

    def items(self) -> Sequence[str]:
        """Returns the names of all resources ever known in the scope, in order."""
        return self._methods.candidates(self._request, self._scope)

    def touched(self, applied_commit: AppliedCommit) -> Iterator[str]:
        """Yields the resources that a commit changed."""
        kind = self._methods.kind
        for domain, subject, _ in applied_commit.non_node_keys():
            if subject.startswith(f"{kind.collection}/") and self._scope.covers(domain):
                yield kind.name(domain, subject)
        yield from self.find_dependents(applied_commit.non_node_keys())

    def find_dependents(self, keys: Sequence[Key]) -> Iterator[str]:
        """Yields the resources whose visibility or computed fields depend on any of `keys`."""
        for domain, subject, aspect in keys:
            if aspect == EXISTENCE and subject == f"domains/{domain}" and self._scope.covers(domain):
                yield from self._methods.kind.list_names(self._state, [domain])
        for domain, subject in self._methods.find_dependents(keys):
            if self._scope.covers(domain):
                yield self._methods.kind.name(domain, subject)

    def has_changed(self, item: str, missed: MissedWrites) -> bool:
        """Returns whether a resource's own records changed."""
        return any(map(missed.includes, self._methods.kind.keys(*_split_name(item))))

    def show(self, item: str) -> M | None:
        """Returns the resource, or None if it does not exist or does not match."""
        domain, subject = _split_name(item)
        if self._scope.hides(domain):
            return None
        resource = self._methods.read(self._state, domain, subject)
        if resource is None or not self._methods.matches(self._request, resource):
            return None
        return self._methods.restrict(resource, self._caller)


def _split_name(name: str) -> tuple[str, str]:
    """Splits a trusted resource name into domain and subject, without validation."""
    _, domain, subject = name.split("/", 2)
    return domain, subject
