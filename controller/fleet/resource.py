"""Resources of a domain: how their names, facts and etags belong together.

The name of a resource is "domains/DOMAIN/COLLECTION/ID". Its facts have the subject "COLLECTION/ID". One aspect holds
its value, and another one its existence.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any, Generic, TypeVar

from google.protobuf.message import Message

from controller.fleet.facts import (
    Facts,
    conflicted,
    digest_of,
    effective_time,
    exists,
    is_unconfirmed,
    siblings_by_key,
)
from controller.fleet.twin.domain import is_known
from federation.errors import InvalidWrite, NotFound
from federation.events import aspects
from federation.events.aspects import EXISTENCE
from federation.events.identifiers import Aspect, Key, is_valid_id
from federation.state.state import FederationState
from souverix.v1 import policy_pb2

M = TypeVar("M", bound=Message)


@dataclass(frozen=True)
class ResourceKind(Generic[M]):
    """One kind of resource."""

    #: The resource as clients see it. Common fields, such as `etag`, are filled if it has them.
    message: type[M]
    #: The collection in its name, such as "policies".
    collection: str
    #: The aspect that holds its value: the `spec`, or a record with more fields of the resource.
    aspect: Aspect
    #: Aspects that controllers add, such as a verdict. Watches show their changes. The etag does not depend on them.
    status_aspects: tuple[Aspect, ...] = ()
    #: False: the resource has no existence of its own, and is there once it was written.
    deletable: bool = True

    def subject(self, resource_id: str) -> str:
        """Returns the subject of a resource's facts."""
        return f"{self.collection}/{resource_id}"

    def name(self, domain: str, subject: str) -> str:
        """Returns the name of a resource."""
        return f"domains/{domain}/{subject}"

    def named(self, name: str) -> tuple[str, str]:
        """Returns domain and subject for the name of a resource. Raises `InvalidWrite`."""
        parts = name.split("/")
        if (
            len(parts) != 4
            or parts[::2] != ["domains", self.collection]
            or not all(map(is_valid_id, parts[1::2]))
        ):
            raise self.misnamed(name, f"domains/{{domain}}/{self.collection}/{{id}}")
        return parts[1], self.subject(parts[3])

    def misnamed(self, name: str, form: str) -> InvalidWrite:
        """Returns the error for a name that does not have the right form."""
        return InvalidWrite(f'name {name[:160]!r} is not of the form "{form}"', field="name")

    @property
    def aspects(self) -> tuple[Aspect, ...]:
        """The aspects that clients write. The etag is computed from them."""
        return (EXISTENCE, self.aspect) if self.deletable else (self.aspect,)

    def etag(self, facts: Facts, domain: str, subject: str) -> str:
        """Returns the etag. It changes with each write of the resource."""
        return digest_of(facts, siblings_by_key(facts, domain, subject, self.aspects))

    def keys(self, domain: str, subject: str) -> list[Key]:
        """Returns the keys that hold a resource."""
        return [Key(domain, subject, each) for each in (*self.aspects, *self.status_aspects)]

    def exists(self, facts: Facts, domain: str, subject: str) -> bool:
        """Tells whether a resource exists here."""
        written = facts.winner(Key(domain, subject, self.aspect)) is not None
        return written and (not self.deletable or exists(facts, domain, subject))

    def read(self, facts: Facts, domain: str, subject: str) -> M | None:
        """Returns the resource, or None if it does not exist here."""
        if not self.exists(facts, domain, subject):
            return None
        values = siblings_by_key(facts, domain, subject, self.aspects)
        field_values: dict[str, Any] = {
            "name": self.name(domain, subject),
            "id": subject.partition("/")[2],
            "domain": domain,
            "etag": digest_of(facts, values),
            "conflicted_aspects": conflicted(facts, values),
        }
        existence = EXISTENCE.read(facts, domain, subject) if self.deletable else None
        if existence is not None and existence.HasField("time"):
            field_values["create_time"] = existence.time
        key = Key(domain, subject, self.aspect)
        winner = facts.winner(key)
        fields = self.message.DESCRIPTOR.fields_by_name
        if winner is not None:
            body = winner.body()
            field_values |= {
                "update_principal": winner.principal,
                "last_controller": winner.origin.controller,
                "update_time": effective_time(facts, key, winner),
                "unconfirmed": is_unconfirmed(facts, domain, winner),
            }
            if "spec" in fields and fields["spec"].message_type == body.DESCRIPTOR:
                field_values["spec"] = body
            else:
                field_values |= {field.name: value for field, value in body.ListFields()}
        return self.message(
            **{name: value for name, value in field_values.items() if name in fields}
        )

    def required(self, facts: Facts, domain: str, subject: str) -> M:
        """Returns the resource. Raises `NotFound`."""
        resource = self.read(facts, domain, subject)
        if resource is None:
            raise self.missing(domain, subject)
        return resource

    def missing(self, domain: str, subject: str) -> NotFound:
        """Returns the error for a resource that does not exist here."""
        name = self.name(domain, subject)
        return NotFound(f"{name} is deleted, or not known here", subject=name, domain=domain)

    def names_in(self, state: FederationState, domains: Iterable[str]) -> list[str]:
        """Returns the names of all resources that were ever known in these domains, in order."""
        return sorted(
            self.name(domain, subject)
            for domain in domains
            for subject in state.subjects_of(domain, self.collection)
        )


POLICY = ResourceKind(policy_pb2.Policy, "policies", aspects.POLICY)


@dataclass(frozen=True)
class SingletonKind(ResourceKind[M]):
    """A kind of resource that each domain has exactly once. Its value is empty until it is written."""

    deletable: bool = False

    def name(self, domain: str, subject: str) -> str:
        """Returns the name of the resource."""
        return f"domains/{domain}/{self.collection}"

    def named(self, name: str) -> tuple[str, str]:
        """Returns domain and subject for the name of the resource. Raises `InvalidWrite`."""
        domain = name.removeprefix("domains/").partition("/")[0]
        subject = f"domains/{domain}"
        if name != self.name(domain, subject) or not is_valid_id(domain):
            raise self.misnamed(name, f"domains/{{domain}}/{self.collection}")
        return domain, subject

    def exists(self, facts: Facts, domain: str, subject: str) -> bool:
        """Tells whether the domain exists here."""
        return is_known(facts, domain)
