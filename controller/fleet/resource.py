"""Maps domain-scoped API resources to records in the replicated state.

The resource "domains/DOMAIN/COLLECTION/ID" is stored under the subject "COLLECTION/ID". One aspect stores its value,
and another records whether it exists.
"""

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any

from google.protobuf.message import Message

from controller.fleet.provenance import read_apply_status
from controller.fleet.state_view import (
    StateView,
    compute_resource_etag,
    exists,
    find_conflicted_aspects,
    get_effective_time,
    get_siblings_by_key,
    is_unconfirmed,
)
from controller.fleet.twin.domain import is_known_domain
from federation.errors import InvalidWrite, NotFound
from federation.events import aspects
from federation.events.aspects import EXISTENCE, JOB
from federation.events.identifiers import Aspect, Key
from federation.state.state import FederationState
from souverix.typed_values import describe_invalid_name, is_valid_id
from souverix.v1 import job_pb2, policy_pb2


@dataclass(frozen=True)
class ResourceKind[M: Message]:
    """Describes how one kind of resource is named, stored and read."""

    #: The API message type. Standard fields such as `etag` are populated if the message has them.
    message: type[M]
    #: The collection segment of the resource name, such as "policies".
    collection: str
    #: The aspect that stores the value: either the `spec`, or a record with several of the resource's fields.
    aspect: Aspect
    #: Aspects written by controllers, such as a verdict. Their changes trigger watches but do not affect the etag.
    status_aspects: tuple[Aspect, ...] = ()
    #: If false, the resource has no existence record, and exists permanently once written.
    deletable: bool = True

    def subject(self, resource_id: str) -> str:
        """Returns the subject under which a resource is stored."""
        return f"{self.collection}/{resource_id}"

    def name(self, domain: str, subject: str) -> str:
        """Returns the name of a resource."""
        return f"domains/{domain}/{subject}"

    def parse_name(self, name: str) -> tuple[str, str]:
        """Parses a resource name into (domain, subject). Raises `InvalidWrite` if the name is malformed."""
        parts = name.split("/")
        if len(parts) != 4 or parts[::2] != ["domains", self.collection] or not all(map(is_valid_id, parts[1::2])):
            raise self.build_invalid_name_error(name, f"domains/{{domain}}/{self.collection}/{{id}}")
        return parts[1], self.subject(parts[3])

    def build_invalid_name_error(self, name: str, form: str) -> InvalidWrite:
        """Builds the error for a name that does not match the pattern `form`."""
        return InvalidWrite(f"name {describe_invalid_name(name, form)}", field="name")

    @property
    def aspects(self) -> tuple[Aspect, ...]:
        """The aspects that clients write. The etag is computed from them."""
        return (EXISTENCE, self.aspect) if self.deletable else (self.aspect,)

    def etag(self, state_view: StateView, domain: str, subject: str) -> str:
        """Returns the resource's etag, which changes with every write."""
        return compute_resource_etag(state_view, get_siblings_by_key(state_view, domain, subject, self.aspects))

    def keys(self, domain: str, subject: str) -> list[Key]:
        """Returns the state keys under which a resource is stored."""
        return [Key(domain, subject, aspect) for aspect in (*self.aspects, *self.status_aspects)]

    def exists(self, state_view: StateView, domain: str, subject: str) -> bool:
        """Returns whether a resource exists."""
        is_written = state_view.winner(Key(domain, subject, self.aspect)) is not None
        return is_written and (not self.deletable or exists(state_view, domain, subject))

    def read(self, state_view: StateView, domain: str, subject: str) -> M | None:
        """Returns the resource, or None if it does not exist."""
        if not self.exists(state_view, domain, subject):
            return None
        values = get_siblings_by_key(state_view, domain, subject, self.aspects)
        field_values: dict[str, Any] = {
            "name": self.name(domain, subject),
            "id": subject.partition("/")[2],
            "domain": domain,
            "etag": compute_resource_etag(state_view, values),
            "conflicted_aspects": find_conflicted_aspects(state_view, values),
        }
        existence = EXISTENCE.read(state_view, domain, subject) if self.deletable else None
        if existence is not None and existence.HasField("time"):
            field_values["create_time"] = existence.time
        key = Key(domain, subject, self.aspect)
        winner = state_view.winner(key)
        fields = self.message.DESCRIPTOR.fields_by_name
        if "apply_status" in fields:
            field_values["apply_status"] = read_apply_status(state_view, key)
        if winner is not None:
            body = winner.body()
            field_values |= {
                "update_principal": winner.principal,
                "last_controller": winner.origin.controller,
                "update_time": get_effective_time(state_view, key, winner),
                "unconfirmed": is_unconfirmed(state_view, domain, winner),
            }
            if "spec" in fields and fields["spec"].message_type == body.DESCRIPTOR:
                field_values["spec"] = body
            else:
                field_values |= {field.name: value for field, value in body.ListFields()}
        return self.message(**{name: value for name, value in field_values.items() if name in fields})

    def require(self, state_view: StateView, domain: str, subject: str) -> M:
        """Returns the resource, or raises `NotFound` if it does not exist."""
        resource = self.read(state_view, domain, subject)
        if resource is None:
            raise self.not_found_error(domain, subject)
        return resource

    def not_found_error(self, domain: str, subject: str, **metadata: str) -> NotFound:
        """Builds the error for a resource that does not exist. `metadata` is added to the error's metadata."""
        name = self.name(domain, subject)
        return NotFound(
            f"{name} not found; it was deleted or is unknown to this controller",
            subject=name,
            domain=domain,
            **metadata,
        )

    def list_names(self, state: FederationState, domains: Iterable[str]) -> list[str]:
        """Returns the sorted names of all resources of this kind in `domains`, including deleted resources."""
        return sorted(
            self.name(domain, subject) for domain in domains for subject in state.iter_subjects(domain, self.collection)
        )


POLICY = ResourceKind(policy_pb2.Policy, "policies", aspects.POLICY)


@dataclass(frozen=True)
class SingletonKind[M: Message](ResourceKind[M]):
    """A resource kind with exactly one instance per domain. The value is empty until it is first written."""

    deletable: bool = False

    def name(self, domain: str, subject: str) -> str:
        """Returns the name of the resource."""
        return f"domains/{domain}/{self.collection}"

    def parse_name(self, name: str) -> tuple[str, str]:
        """Parses the resource name into (domain, subject). Raises `InvalidWrite` if the name is malformed."""
        domain = name.removeprefix("domains/").partition("/")[0]
        subject = f"domains/{domain}"
        if name != self.name(domain, subject) or not is_valid_id(domain):
            raise self.build_invalid_name_error(name, f"domains/{{domain}}/{self.collection}")
        return domain, subject

    def exists(self, state_view: StateView, domain: str, subject: str) -> bool:
        """Returns whether the resource's domain exists."""
        return is_known_domain(state_view, domain)


JOB_KIND = ResourceKind(job_pb2.Job, "jobs", JOB)
