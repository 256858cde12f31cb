"""Selects the log entries that match a request and that its caller may read."""

import math

from controller.auth.caller import Caller
from controller.auth.roles import Role
from controller.features.peers.event_log.messages import SINGLETON_NAMES, build_log_event, decode_entry
from controller.features.peers.event_log.scan import LogEntry
from controller.features.rollouts.access import may_know_of
from controller.features.rollouts.rollout import owner_rollout_for_key
from controller.fleet.audit.names import audit_resource_name
from controller.fleet.rollouts.domain_rollouts import parse_record_subject
from controller.replica.replica import Replica
from controller.rpc.scopes import domain_filter
from federation.errors import InvalidField
from federation.events.aspects import EXISTENCE
from federation.events.codec import Write
from federation.events.identifiers import Key, Lane, StreamId
from federation.limits.values import check_id
from souverix.v1 import controller_pb2, event_log_pb2


def get_required_role(stream: StreamId) -> Role:
    """Returns the role that a caller needs in a stream's domain to see its events."""
    return Role.AUDITOR if stream.lane is Lane.AUDIT else Role.VIEWER


class HiddenSubjects:
    """Finds the records whose subject names an ancestor's policy or job that the caller may not read.

    Every domain records its progress, stops and exceptions under the rollout's name, even if it has no nodes in it.
    """

    def __init__(self, replica: Replica, caller: Caller) -> None:
        self._replica, self._caller = replica, caller
        #: By the name of a policy or job. Valid while the log ends at `_offset`.
        self._is_hidden: dict[str, bool] = {}
        self._offset = -1

    def includes(self, domain: str, subject: str) -> bool:
        """Returns whether a subject in a domain is hidden."""
        rollout = parse_record_subject(domain, subject) or owner_rollout_for_key(Key(domain, subject, EXISTENCE))
        if rollout is None or rollout.owner == domain:
            return False
        if self._offset != self._replica.state.next_offset:
            self._offset, self._is_hidden = self._replica.state.next_offset, {}
        if rollout.name not in self._is_hidden:
            self._is_hidden[rollout.name] = not may_know_of(self._replica, self._caller, rollout)
        return self._is_hidden[rollout.name]


class LogQuery:
    """The filters of a list or watch. The constructor raises `InvalidWrite` if a filter is malformed.

    `end_ms` is the exclusive upper limit of the commit time, in milliseconds since the epoch.
    """

    def __init__(
        self,
        replica: Replica,
        request: controller_pb2.ListLogEventsRequest | controller_pb2.WatchLogEventsRequest,
        caller: Caller,
        end_ms: int | None = None,
    ) -> None:
        self._replica = replica
        self._caller = caller
        self._hidden_subjects = HiddenSubjects(replica, caller)
        self._covers_domain = domain_filter(replica, request, caller)
        self._writer = request.writer and check_id(request.writer, "writer")
        self._resource_domain, self._subject, self._singleton = _parse_resource(request.resource)
        self.start_ms = request.start_time.ToMilliseconds()
        self._end_ms = math.inf if end_ms is None else end_ms
        if self._end_ms <= self.start_ms:
            raise InvalidField("end_time", "must be after start_time")

    def select(self, entry: LogEntry) -> event_log_pb2.LogEvent | None:
        """Returns an entry's message, or None if the entry is filtered out or hidden from the caller."""
        stream, replica = entry.stream, self._replica
        if not (
            self.start_ms <= entry.commit_time_ms < self._end_ms
            and self._writer in ("", stream.origin.controller)
            and self._resource_domain in ("", stream.domain)
            and self._covers_domain(stream.domain)
            and replica.authorizer.allows(get_required_role(stream), self._caller, stream.domain)
        ):
            return None
        write = decode_entry(replica.state, entry)
        if self._subject and not self._matches_subject(entry, write):
            return None
        # A pruned entry has no subject, but would confirm the one in the filter.
        if self._hidden_subjects.includes(stream.domain, write.subject if write else self._subject):
            return None
        return build_log_event(replica, self._caller, entry, write)

    def _matches_subject(self, entry: LogEntry, write: Write | None) -> bool:
        if entry.pruned_count:
            # Retention keeps current values, so a resource without one in this lane has lost no events here.
            aspects = self._replica.state.table.peek(entry.stream.domain, self._subject)
            return any(aspect.lane is entry.stream.lane for aspect in aspects)
        return (
            write is not None
            and self._singleton == SINGLETON_NAMES.get(write.aspect, "")
            and f"{write.subject}/".startswith(f"{self._subject}/")
        )


def _parse_resource(name: str) -> tuple[str, str, str]:
    """Returns a resource's domain, subject and singleton name. A part is empty if the name does not imply it."""
    match name.split("/", 2):
        case ["domains", domain, singleton] if domain and singleton in SINGLETON_NAMES.values():
            return domain, f"domains/{domain}", singleton
        case ["domains", domain, subject]:
            if "/" in subject and all(name.split("/")):
                return domain, subject, ""
        case _ if not name or audit_resource_name("any", name) == name:
            return "", name, ""
    raise InvalidField("resource", "must be a full name, such as nodes/ID, commands/ID or domains/DOMAIN/policies/ID")
