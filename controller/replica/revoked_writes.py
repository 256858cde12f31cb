"""Lists the writes that a restored controller accepted from users whose revocation it had lost.

For example, mallory is revoked on Tuesday, and the controller is restored from Monday's backup on Wednesday at 10:00. A
peer returns the revocation at 10:20. The report lists mallory's writes of those twenty minutes. They stay in effect,
because only an operator can judge them. A revocation that an operator repeats during the recovery counts too.
Writes that this controller forwarded to their master-of-record are listed whatever their outcome.
"""

import asyncio
import math
import shlex
from collections import Counter, defaultdict
from collections.abc import AsyncIterator, Iterator

from controller.auth.caller import Caller
from controller.auth.methods import METHODS
from controller.fleet.audit.entries import FORWARDED
from controller.fleet.audit.verbs import action_verb
from controller.fleet.log_rollback import get_latest_record
from controller.fleet.revocation.targets import COLLECTION
from controller.fleet.state_view import optional_ms, timestamp
from controller.replica.replica import Replica
from controller.scheduling.sliced_scan import iter_in_slices
from federation.events.aspects import EXISTENCE, REVOCATION, ROLE_BINDING
from federation.events.clock import hlc_to_ms
from federation.events.codec import Write, stream_from_message
from federation.events.identifiers import Key, Lane, StreamId
from souverix.formatting import format_count
from souverix.internal.v1 import event_pb2
from souverix.internal.v1.records_pb2 import LogRolledBack
from souverix.v1 import audit_pb2, backup_pb2

#: How long after the arrival of a revocation a request that was authenticated earlier is expected to commit.
IN_FLIGHT_MS = 5000

#: Maximum number of writes that a report names. Its command lists all of them.
MAX_NAMED_WRITES = 10


async def list_revoked_writes(replica: Replica) -> list[backup_pb2.Loss]:
    """Returns a report for each revoked user and domain with writes since the last restore. Raises `LogError`."""
    restore = get_latest_record(replica.state, replica.config.controller.domain)
    if restore is None or not restore.HasField("start_time"):
        return []
    withdrawals = _RecoveredWithdrawals(replica, restore)
    await withdrawals.load()
    counts: Counter[tuple[str, str]] = Counter()
    names: defaultdict[tuple[str, str], list[str]] = defaultdict(list)
    causes: dict[tuple[str, str], str] = {}
    entries = _read_user_writes(replica, restore.start_time.ToMilliseconds(), withdrawals.end_ms)
    async for domain, commit_ms, record in entries:
        if cause := withdrawals.find_cause(domain, commit_ms, record):
            key = domain, record.principal
            causes.setdefault(key, cause)
            counts[key] += 1
            if counts[key] <= MAX_NAMED_WRITES:
                name = f"{record.verb or action_verb(record.action)} {record.resource}"
                names[key].append(f"{name} ({record.message})" if record.reason == FORWARDED else name)
    since = timestamp(restore.start_time.seconds * 1000).ToJsonString()
    return [
        backup_pb2.Loss(
            kind=backup_pb2.LOSS_KIND_REVOKED_USER_WRITES,
            domain=domain,
            resource=f"domains/{domain}/users/{principal}",
            message=f"{principal}, {causes[domain, principal]}, made {format_count(count, 'write')} in "
            f"{domain} after the restore: {', '.join(names[domain, principal])}"
            + (f" and {count - MAX_NAMED_WRITES} more" if count > MAX_NAMED_WRITES else ""),
            fix=f"souverixctl get audit --domain {domain} --by {shlex.quote(principal)} --since {since} --limit 0",
        )
        for (domain, principal), count in sorted(counts.items())
    ]


class _RecoveredWithdrawals:
    """The revocations and role removals that arrived since a restore, and were made before its recovery ended."""

    def __init__(self, replica: Replica, restore: LogRolledBack) -> None:
        self._state = replica.state
        self._authorizer = replica.authorizer
        self._restore_ms = restore.start_time.ToMilliseconds()
        self._recovered_ms = optional_ms(restore, "end_time") or math.inf
        #: Until when a revoked certificate could write, by issuing domain and owner. An unknown owner is "".
        self._certificate_end_ms: dict[tuple[str, str], int] = {}
        #: Until when a removed role could write, by the domain of its binding.
        self._role_end_ms: dict[str, int] = {}

    @property
    def end_ms(self) -> int:
        """The time by which all withdrawals had taken effect, or 0 if there are none."""
        return max([0, *self._certificate_end_ms.values(), *self._role_end_ms.values()])

    async def load(self) -> None:
        """Finds the withdrawals in the state."""
        for collection, add in ((COLLECTION, self._add_revocation), ("bindings", self._add_binding)):
            subjects = list(self._state.iter_subjects_in_all_domains(collection))
            async for domain, subject in iter_in_slices(subjects):
                add(domain, subject)

    def find_cause(self, domain: str, commit_ms: int, record: audit_pb2.AuditRecord) -> str:
        """Returns a clause that says why a write's author is suspect, or "" if no withdrawal applies."""
        if record.principal.startswith("user:"):
            if commit_ms < self._certificate_end_ms.get((record.issued_by, record.principal), 0):
                return "whose certificate is revoked"
            if commit_ms < self._certificate_end_ms.get((record.issued_by, ""), 0):
                return "who may own a certificate that was revoked without a name"
        rule, path = METHODS.get(f"/{record.action}"), self._state.authority.get_path(domain) or ()
        if rule is None or all(commit_ms >= self._role_end_ms.get(level, 0) for level in path):
            return ""
        # Audit entries do not list groups, so a user whose role comes from a group is reported too.
        author = Caller(record.principal, "", issued_by=record.issued_by)
        has_role = self._authorizer.allows(rule.role, author, domain)
        return "" if has_role else "whose role may have been removed"

    def _add_revocation(self, domain: str, subject: str) -> None:
        for write in self._state.siblings(Key(domain, subject, REVOCATION)):
            spec = write.body()
            owner = spec.certificates.identity.principal or spec.principal
            if not owner or owner.startswith("user:"):
                self._certificate_end_ms[domain, owner] = max(
                    self._certificate_end_ms.get((domain, owner), 0),
                    self._get_end_ms(domain, write, spec.revoke_time.ToMilliseconds()),
                )

    def _add_binding(self, domain: str, subject: str) -> None:
        for write in self._iter_edits_and_deletions(domain, subject):
            end_ms = self._get_end_ms(domain, write, hlc_to_ms(write.hlc))
            self._role_end_ms[domain] = max(self._role_end_ms.get(domain, 0), end_ms)

    def _iter_edits_and_deletions(self, domain: str, subject: str) -> Iterator[Write]:
        specs = self._state.siblings(Key(domain, subject, ROLE_BINDING))
        yield from (write for write in specs if write.context)
        existence = self._state.siblings(Key(domain, subject, EXISTENCE))
        yield from (write for write in existence if not write.body().exists)

    def _get_end_ms(self, domain: str, write: Write, decision_ms: int) -> int:
        """Returns when a withdrawal took effect on this controller, or 0 if the restore did not delay it."""
        index = self._state.streams[StreamId(domain, write.origin, write.aspect.lane)].index
        arrival_ms = index.commit_time_ms(write.sequence) or 0
        is_delayed = arrival_ms >= self._restore_ms and decision_ms <= self._recovered_ms
        return arrival_ms + IN_FLIGHT_MS if is_delayed else 0


async def _read_user_writes(
    replica: Replica, start_ms: int, end_ms: int
) -> AsyncIterator[tuple[str, int, audit_pb2.AuditRecord]]:
    """Yields the domain, commit time and audit record of each write that this controller accepted in a period."""
    state = replica.state
    for stream, stream_state in list(state.streams.items()):
        if stream.lane is not Lane.AUDIT or stream.origin.controller != state.controller:
            continue
        index = stream_state.index
        sequence = index.last_before(start_ms) + 1
        while (commit_ms := index.commit_time_ms(sequence)) is not None and commit_ms < end_ms:
            offset = index.require_offset(sequence)
            commit = (await replica.read_commits(offset, 1))[0]
            for event in _iter_events(commit, stream):
                record = event.audit
                if (
                    hlc_to_ms(event.hlc) >= start_ms  # A parent also returns earlier entries.
                    and (record.outcome == audit_pb2.AUDIT_OUTCOME_ALLOWED or record.reason == FORWARDED)
                    and record.principal.startswith(("user:", "oidc:"))
                ):
                    yield stream.domain, commit_ms, record
            sequence = (index.last_sequence_in_commit(offset) or sequence) + 1
            await asyncio.sleep(0)


def _iter_events(commit: event_pb2.Commit, stream: StreamId) -> Iterator[event_pb2.Event]:
    for batch in commit.batches:
        if stream_from_message(batch.stream) == stream:
            yield from map(event_pb2.Event.FromString, batch.events)
