"""Filters audit entries for list and watch requests."""

import math
from collections.abc import Callable
from typing import Final

from controller.fleet.audit.names import audit_resource_name, canonical_name, matches_resource_name
from controller.fleet.state_view import optional_ms
from federation.errors import InvalidField, NotFound
from federation.events.aspects import COMMAND, DECLARED
from federation.state.state import FederationState
from souverix.v1 import audit_pb2

#: Collections that are searched to determine whether a resource name exists.
_COLLECTIONS: Final = {method.options.write.collection for method in DECLARED} | {
    "commands",
    "controllers",
    "enrollments",
    "revocations",
    "join-tokens",
}


def is_via_controller(state: FederationState, entry: audit_pb2.AuditEntry, controller: str) -> bool:
    """Returns whether another controller relied on `controller` or its CA to identify an entry's caller."""
    record = entry.record
    return entry.controller != controller and (
        controller in record.via or record.issued_by in state.keys.list_granted_domains(controller)
    )


class AuditQuery:
    """The filters of an audit request. The constructor raises `InvalidField` if the time range is empty."""

    def __init__(
        self,
        state: FederationState,
        request: audit_pb2.ListAuditEntriesRequest | audit_pb2.WatchAuditEntriesRequest,
        can_read_domain: Callable[[str], bool],
    ) -> None:
        self._state = state
        self._request = request
        end_ms = optional_ms(request, "end_time")
        #: The half-open time range [start_ms, end_ms), in milliseconds since the epoch.
        self.start_ms = optional_ms(request, "start_time") or 0
        self.end_ms = math.inf if end_ms is None else end_ms
        if self.end_ms <= self.start_ms:
            raise InvalidField("end_time", "must be after start_time")
        self._requested_name = requested_name = canonical_name(request.resource)
        self._id = requested_name.rpartition("/")[2]
        #: The existing and deleted resources that match the requested name.
        self._matching_resources = {
            audit_resource_name(domain, subject)
            for subject in (f"{collection}/{self._id}" for collection in _COLLECTIONS)
            for domain in filter(can_read_domain, state.table.find_domains(subject))
            if matches_resource_name(f"domains/{domain}/{subject}", requested_name)
        }
        #: Whether the requested name has matched a resource or an entry so far. Always true without a resource filter.
        self.is_name_known = bool(self._matching_resources) or not requested_name

    def matches_ignoring_time(self, entry: audit_pb2.AuditEntry) -> bool:
        """Returns whether an entry matches all filters except the time range.

        A matching batch entry is trimmed in place to the changes that concern the requested resource.
        """
        request, record = self._request, entry.record
        if self._requested_name and not self._matches_resource(entry):
            return False
        self.is_name_known = True
        verbs = (record.verb, record.verb.replace(".", " ").replace("_", " "))
        return (
            request.principal in ("", record.principal, record.principal.partition(":")[2])
            and request.action in ("", *verbs, record.action, record.action.rpartition("/")[2])
            and request.reason in ("", record.reason)
            and request.outcome in (audit_pb2.AUDIT_OUTCOME_UNSPECIFIED, record.outcome)
            and (not request.via or is_via_controller(self._state, entry, request.via))
        )

    def matches(self, entry: audit_pb2.AuditEntry) -> bool:
        """Returns whether an entry matches all filters, including the time range."""
        return self.start_ms <= entry.time.ToMilliseconds() < self.end_ms and self.matches_ignoring_time(entry)

    def require_known_name(self) -> None:
        """Raises `NotFound` if the requested name has matched neither a resource nor an entry."""
        if not self.is_name_known:
            raise NotFound(
                f"no resource or audit entry visible to you matches {self._requested_name[:200]!r}; check that the "
                "resource exists, or omit the resource filter to see all entries",
                field="resource",
            )

    def _matches_name(self, name: str) -> bool:
        return name in self._matching_resources or matches_resource_name(name, self._requested_name)

    def _matches_resource(self, entry: audit_pb2.AuditEntry) -> bool:
        """Returns whether an entry concerns the requested resource, and drops unrelated changes from a batch entry."""
        record = entry.record
        if self._matches_name(record.resource):
            return True
        if record.resource.startswith("commands/") and f"nodes/{self._id}" in self._matching_resources:
            return any(
                self._id in command.nodes
                for domain in self._state.domains_of_subject[f"nodes/{self._id}"]
                if self._state.authority.is_within(domain, entry.domain)
                and (command := COMMAND.read(self._state, domain, record.resource))
            )
        matching_changes = [change for change in record.changes if self._matches_name(change.resource)]
        if matching_changes:
            record.ClearField("changes")
            record.changes.extend(matching_changes)
        return bool(matching_changes)
