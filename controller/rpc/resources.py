"""Handles create, get, list, watch, update and delete for all kinds of resources (`controller/fleet/resource.py`).

A subclass names its kind, and adds what is special about it. The messages have the fields that the contract uses
everywhere: `domain`, `{resource}_id`, `spec`, `name`, `etag`, `update_mask`, `resume_token`.
docs/develop/add-a-resource.md shows how to add a kind of resource.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from typing import Any, ClassVar, Generic, TypeVar

from google.protobuf.message import Message

from controller.auth.caller import Caller
from controller.auth.methods import create_response
from controller.fleet.facts import Facts, exists, timestamp
from controller.fleet.resource import ResourceKind
from controller.fleet.twin.domain import check_domain
from controller.fleet.twin.field_masks import (
    apply_update_mask,
    masks_below,
)
from controller.fleet.twin.fields import check_id, check_labels, check_text
from controller.replica.node_rules import check_etag
from controller.replica.replica import Replica
from controller.replica.writes import WriteContext
from controller.rpc.paging import listed
from controller.rpc.rules.table import RULES
from controller.rpc.scopes import Scope
from controller.rpc.services import Handler, Part
from controller.rpc.watching import Watch, reply_of
from controller.rpc.writes import write
from federation.errors import AlreadyExists, InvalidField
from federation.events.aspects import EXISTENCE
from federation.events.identifiers import Key
from federation.state.state import Applied
from souverix.internal.v1 import facts_pb2

M = TypeVar("M", bound=Message)


class ResourceMethods(Part, Generic[M]):
    """The standard methods of one kind of resource."""

    kind: ClassVar[ResourceKind[Any]]

    @property
    def needs_authority(self) -> bool:
        """Whether writes go to the master-of-record. Any controller may make those that need no autonomy flag."""
        rule = RULES.get(self.kind.aspect)
        return rule is None or bool(rule.permissions)

    def handler(self, method: str) -> Handler | None:
        """Returns the handler of a standard method, such as "CreatePolicy", or of one that the subclass adds."""
        handler = super().handler(method)
        noun = self.kind.message.DESCRIPTOR.name
        plural = f"{noun[:-1]}ies" if noun[-1] == "y" and noun[-2] != "e" else f"{noun}s"
        for verb in ("Create", "Get", "Update", "Delete"):
            if handler is None and method == verb + noun:
                return getattr(self, verb.lower(), None)
        if handler is None and method in (f"List{plural}", f"Watch{plural}"):
            return getattr(self, method.removesuffix(plural).lower(), None)
        return handler

    # What a subclass may add.

    def check(self, spec: Any) -> None:
        """Checks a spec. Raises `InvalidWrite`."""

    def keep(self, request: Any, old: Any, new: Any) -> None:
        """Puts back into a changed spec what an update must not remove unasked."""

    def complete(self, resource: M, facts: Facts, subject: str) -> None:
        """Fills the fields of a resource that are computed."""

    def matches(self, request: Any, resource: M) -> bool:
        """Tells whether a list or a watch shows the resource."""
        return True

    def candidates(self, request: Any, scope: Scope) -> Sequence[str]:
        """Returns the names of all resources that a list or a watch may show, in order."""
        return self.kind.names_in(self._state, scope.domains())

    def subject_of(self, key: Key) -> str:
        """Returns the subject of the resource that a watch sends again when `key` changes."""
        return key.subject

    def keys(self, domain: str, subject: str) -> Sequence[Key]:
        """Returns the keys that a resumed watch checks for changes of a resource."""
        return self.kind.keys(domain, subject)

    # The standard methods.

    async def create(self, request: Any, caller: Caller) -> Any:
        """Creates a resource. The id of a deleted one can be used again.

        Raises `InvalidField` without a spec, and `AlreadyExists` if the id is in use.
        """
        domain = check_id(request.domain, "domain")
        field = f"{self._field_of(create_response(request))}_id"
        subject = self.kind.subject(check_id(getattr(request, field), field))
        if not request.HasField("spec"):
            raise InvalidField("spec", "is required: it is the whole value")
        self._validate(request.spec)

        def decide(context: WriteContext) -> None:
            check_domain(context.proposal, domain)
            if exists(context.proposal, domain, subject):
                name = self.kind.name(domain, subject)
                raise AlreadyExists(f"{name} exists; change it, or choose another id", subject=name)
            now = timestamp(context.proposal.wall_ms)
            context.write(domain, subject, EXISTENCE, facts_pb2.Existence(exists=True, time=now))
            context.write(domain, subject, self.kind.aspect, request.spec)

        return await self.write(request, caller, domain, subject, decide)

    async def update(self, request: Any, caller: Caller) -> Any:
        """Changes the fields of the spec that the request names or sets."""
        changed = getattr(request, self._field_of(request))
        self.kind.named(changed.name)
        mask = masks_below(request, changed, "spec")["spec"]

        def apply(context: WriteContext, old: Any) -> Any:
            new = apply_update_mask(mask, old, changed.spec)
            self.keep(request, old, new)
            self._validate(new)
            return new

        return await self.replace(request, caller, changed, apply)

    async def delete(self, request: Any, caller: Caller) -> Any:
        """Deletes a resource."""
        domain, subject = self.kind.named(request.name)
        reason = getattr(request, "reason", "")
        check_text(reason, "reason")

        def decide(context: WriteContext) -> None:
            self._current_value(context.proposal, domain, subject, request.etag)
            now = timestamp(context.proposal.wall_ms)
            existence = facts_pb2.Existence(exists=False, reason=reason, time=now)
            context.write(domain, subject, EXISTENCE, existence)

        return await self.write(request, caller, domain, subject, decide)

    async def get(self, request: Any, caller: Caller) -> Any:
        """Returns one resource."""
        reply, resource = create_response(request), self.required(request.name)
        getattr(reply, self._field_of(reply)).CopyFrom(resource)
        return reply

    async def list(self, request: Any, caller: Caller) -> Any:
        """Returns a page of resources, ordered by name."""
        view = _View(self, self._replica, request)
        return listed(request, view.items(), view.show)

    async def watch(self, request: Any, caller: Caller) -> AsyncIterator[Any]:
        """Yields all resources, then every change."""
        view, replica = _View(self, self._replica, request), self._replica
        response = type(create_response(request))
        watch = Watch(replica.state, replica.changes, view, request, replica.log_nonce)
        async for step in watch.steps(request.resume_token):
            yield reply_of(step, response)

    # For methods that a subclass adds.

    def read(self, facts: Facts, domain: str, subject: str) -> M | None:
        """Returns a resource with all its fields, or None if it does not exist here."""
        resource: M | None = self.kind.read(facts, domain, subject)
        if resource is not None:
            self.complete(resource, facts, subject)
        return resource

    def required(self, name: str) -> M:
        """Returns the resource with this name. Raises `InvalidWrite`, `NotFound`."""
        domain, subject = self.kind.named(name)
        resource = self.read(self._state, domain, subject)
        if resource is None:
            raise self.kind.missing(domain, subject)
        return resource

    async def replace(
        self, request: Any, caller: Caller, named: Any, change: Callable[[WriteContext, Any], Any]
    ) -> Any:
        """Replaces the value of the resource in `named.name`, if it still has the etag in `named.etag`.

        `change` returns the new value, and may raise a core error to refuse the write.
        """
        domain, subject = self.kind.named(named.name)

        def decide(context: WriteContext) -> None:
            present = self._current_value(context.proposal, domain, subject, named.etag)
            context.write(domain, subject, self.kind.aspect, change(context, present))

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
        """Makes a write, and returns its response with the resource. `needs_authority=False` makes it here."""

        def show(facts: Facts, reply: Any) -> None:
            field = self._field_of(reply)
            resource = self.read(facts, domain, subject) if field else None
            # After a repeated request, the resource may be deleted.
            if resource is not None:
                getattr(reply, field).CopyFrom(resource)

        needs_authority = needs_authority and self.needs_authority
        name = self.kind.name(domain, subject)
        return await write(
            self._replica,
            request,
            caller,
            domain,
            name,
            decide,
            show,
            needs_authority=needs_authority,
        )

    def _validate(self, spec: Any) -> None:
        """Checks a spec, with the labels that each kind of resource can have. Raises `InvalidWrite`."""
        check_labels(getattr(spec, "labels", {}), "spec")
        self.check(spec)

    def _current_value(self, facts: Facts, domain: str, subject: str, etag: str) -> Any:
        """Returns the present value. Raises `NotFound`, `EtagMismatch`."""
        if not self.kind.exists(facts, domain, subject):
            raise self.kind.missing(domain, subject)
        check_etag(etag, self.kind.etag(facts, domain, subject), self.kind.name(domain, subject))
        current = self.kind.aspect.read(facts, domain, subject)
        return self.kind.message().spec if current is None else current

    def _field_of(self, message: Message) -> str:
        """Returns the name of the field that holds resources of this kind, or an empty text."""
        kind = self.kind.message.DESCRIPTOR.full_name
        fields = message.DESCRIPTOR.fields
        return next(
            (f.name for f in fields if f.message_type and f.message_type.full_name == kind), ""
        )


class _View(Generic[M]):
    """The resources that a list or a watch shows, by name. Raises `InvalidWrite` or `NotFound`."""

    def __init__(self, methods: ResourceMethods[M], replica: Replica, request: Any) -> None:
        self._methods = methods
        self._state = replica.state
        self._scope = Scope(replica, request)
        self._request = request

    def items(self) -> Sequence[str]:
        """Returns the names of all resources ever known in the scope, in order."""
        return self._methods.candidates(self._request, self._scope)

    def touched(self, applied: Applied) -> Iterator[str]:
        """Yields the resources that a commit changed."""
        kind = self._methods.kind
        for key in applied.keys:
            subject = self._methods.subject_of(key)
            if subject.startswith(f"{kind.collection}/") and self._scope.holds(key.domain):
                yield kind.name(key.domain, subject)

    def keys(self, item: str) -> Sequence[Key]:
        """Returns the keys that hold a resource."""
        return self._methods.keys(*_split_name(item))

    def show(self, item: str) -> M | None:
        """Returns the resource, or None if it does not exist or does not match."""
        resource = self._methods.read(self._state, *_split_name(item))
        return (
            resource if resource is None or self._methods.matches(self._request, resource) else None
        )


def _split_name(name: str) -> tuple[str, str]:
    """Splits a resource name into domain and subject, without the validation that names in requests get."""
    _, domain, subject = name.split("/", 2)
    return domain, subject
