"""Decides which entries a list or a watch of the audit log asks for."""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Final

from controller.fleet.audit.names import audit_resource_name, canonical_name, matches_resource_name
from controller.fleet.facts import optional_ms
from federation.errors import InvalidField, NotFound
from federation.events.aspects import COMMAND, DECLARED
from federation.state.state import FederationState
from souverix.v1 import audit_pb2

#: Where a name without entries is looked up.
_COLLECTIONS: Final = {each.options.write.collection for each in DECLARED} | {
    "commands",
    "controllers",
    "enrollments",
    "revocations",
    "join-tokens",
}


class Query:
    """The filters of one request. `sees` accepts the domains that its caller may read. Raises `InvalidField`."""

    def __init__(
        self,
        state: FederationState,
        request: audit_pb2.ListAuditEntriesRequest | audit_pb2.WatchAuditEntriesRequest,
        sees: Callable[[str], bool],
    ) -> None:
        self._state = state
        self._request = request
        end_ms = optional_ms(request, "end_time")
        #: The period, in milliseconds since the epoch. The end is not in it.
        self.start_ms = optional_ms(request, "start_time") or 0
        self.end_ms = math.inf if end_ms is None else end_ms
        if self.end_ms <= self.start_ms:
            raise InvalidField("end_time", "is not after start_time, so no entry can match")
        self._asked = asked = canonical_name(request.resource)
        self._id = asked.rpartition("/")[2]
        #: The resources that have the name, or had it.
        self._known = {
            audit_resource_name(domain, subject)
            for subject in (f"{collection}/{self._id}" for collection in _COLLECTIONS)
            for domain in filter(sees, state.domains_of_subject.get(subject, ()))
            if matches_resource_name(f"domains/{domain}/{subject}", asked)
        }
        #: False while the name is neither that of a resource nor that in any entry so far.
        self.is_name_known = bool(self._known) or not asked

    def selects(self, entry: audit_pb2.AuditEntry) -> bool:
        """Tells whether an entry matches, apart from its time. Of a batch, it keeps only the resource's changes."""
        request, record = self._request, entry.record
        if self._asked and not self._is_about(entry):
            return False
        self.is_name_known = True
        verbs = (record.verb, record.verb.replace(".", " ").replace("_", " "))
        return (
            request.principal in ("", record.principal, record.principal.partition(":")[2])
            and request.action in ("", *verbs, record.action, record.action.rpartition("/")[2])
            and request.reason in ("", record.reason)
            and request.outcome in (audit_pb2.AUDIT_OUTCOME_UNSPECIFIED, record.outcome)
        )

    def selects_in_time(self, entry: audit_pb2.AuditEntry) -> bool:
        """Like `selects`, and the entry must be of the period."""
        return self.start_ms <= entry.time.ToMilliseconds() < self.end_ms and self.selects(entry)

    def check_name(self) -> None:
        """Raises `NotFound` unless `is_name_known`."""
        if not self.is_name_known:
            raise NotFound(
                f"no resource that you may read here is called {self._asked[:200]!r}, and no entry was found for this "
                "name; write it as `get` shows it, in the form ID, DOMAIN/ID or KIND/DOMAIN/ID",
                field="resource",
            )

    def _is_asked(self, name: str) -> bool:
        return name in self._known or matches_resource_name(name, self._asked)

    def _is_about(self, entry: audit_pb2.AuditEntry) -> bool:
        record = entry.record
        if self._is_asked(record.resource):
            return True
        if record.resource.startswith("commands/") and f"nodes/{self._id}" in self._known:
            return any(
                self._id in command.nodes
                for domain in self._state.domains_of_subject[f"nodes/{self._id}"]
                if self._state.authority.is_within(domain, entry.domain)
                and (command := COMMAND.read(self._state, domain, record.resource))
            )
        own = [each for each in record.changes if self._is_asked(each.resource)]
        if own:
            record.ClearField("changes")
            record.changes.extend(own)
        return bool(own)
