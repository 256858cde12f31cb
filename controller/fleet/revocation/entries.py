"""The index of revocations in force, and the callers that still use a revoked certificate.

A revocation cannot be undone or weakened. Its key keeps every value ever written, and the latest time and the longest
duration count. Enforcement must never depend on the winning value alone, because a compromised zone can write that.
"""

from __future__ import annotations

from collections import Counter, OrderedDict, defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass, replace
from typing import NamedTuple

from controller.fleet.facts import Facts, effective_ms
from controller.fleet.revocation.targets import (
    COLLECTION,
    MAX_AHEAD_MS,
    Issued,
    fingerprint_in,
    is_subject,
    subject_of_fingerprint,
    subject_of_identity,
)
from controller.scheduling.deadline_queue import DeadlineQueue
from federation.errors import InvalidWrite
from federation.events.aspects import ADMISSION, REVOCATION
from federation.events.clock import hlc_to_ms
from federation.events.codec import Write
from federation.events.identifiers import Key
from federation.state.applied import AppliedCommit
from federation.state.state import FederationState
from souverix.v1 import revocation_pb2

#: Maximum number of revocations in force in one domain. If more certificates are compromised, replace the domain's
#: certificate authority, which ends all of them.
MAX_IN_FORCE = 10_000


class Entry(NamedTuple):
    """One revocation."""

    domain: str
    subject: str
    #: Certificates issued before this time, and their renewals, are revoked. In seconds since the epoch. None: only the
    #: certificate named by the subject, and its renewals.
    issued_before_s: int | None
    #: When the revocation ends. None: never.
    expire_ms: int | None
    #: When and by whom it was made, and why. Taken from the winning value.
    revoke_ms: int
    by: str
    reason: str
    #: Every principal that a value names as the certificate's owner, with the latest time of such a value. Empty:
    #: unknown, or the subject already names the owner.
    revoke_ms_by_owner: Mapping[str, int]

    @property
    def key(self) -> tuple[str, str]:
        """Domain and subject of the revocation."""
        return self.domain, self.subject


def read_entry(facts: Facts, domain: str, subject: str) -> Entry | None:
    """Returns the revocation of a subject, or None if there is none."""
    key = Key(domain, subject, REVOCATION)
    winner = facts.winner(key)
    if winner is None or not is_subject(subject):
        return None
    specs: list[revocation_pb2.RevocationSpec] = [each.body() for each in facts.siblings(key)]
    times = [_issued_before_s(facts, key, each) for each in facts.siblings(key)]
    by_identity = subject.startswith(f"{COLLECTION}/identity-")
    ends = [each.expire_time.ToMilliseconds() for each in specs if each.HasField("expire_time")]
    spec: revocation_pb2.RevocationSpec = winner.body()
    owners = sorted((each.revoke_time.ToMilliseconds(), each.principal) for each in specs)
    return Entry(
        domain,
        subject,
        max(times, default=0) if by_identity else None,
        max(ends) if len(ends) == len(specs) else None,
        spec.revoke_time.ToMilliseconds(),
        winner.principal,
        spec.reason,
        {owner: revoke_ms for revoke_ms, owner in owners if owner},
    )


def _issued_before_s(facts: Facts, key: Key, write: Write) -> int:
    """Returns the time before which an identity's certificates are revoked, in seconds since the epoch. 0: no identity.
    If the clock ran ahead when the revocation was made, certificates issued after its correction are not revoked.
    """
    before_s = write.body_as(REVOCATION).certificates.identity.issued_before.seconds
    counts_from_ms = effective_ms(facts, key, write)
    if counts_from_ms == hlc_to_ms(write.stamp):
        return before_s
    return min(before_s, (counts_from_ms + MAX_AHEAD_MS) // 1000)


class Revocations:
    """The revocations in force at one controller. `now_ms` returns the time since the epoch."""

    def __init__(self, state: FederationState, now_ms: Callable[[], int]) -> None:
        self._state = state
        self.now_ms = now_ms
        self._entries: dict[tuple[str, str], Entry] = {}
        self._counts: Counter[str] = Counter()
        #: Fingerprints of individually revoked certificates, by domain.
        self._fingerprints: defaultdict[str, set[bytes]] = defaultdict(set)
        #: Subjects of the revocations of an owner's individual certificates, by domain and principal.
        self._subjects_by_owner: defaultdict[tuple[str, str], set[str]] = defaultdict(set)
        #: When one of them was last made, also if it has ended, in milliseconds since the epoch.
        self._last_single_ms: dict[tuple[str, str], int] = {}
        #: When entries expire, in milliseconds since the epoch, by domain and subject.
        self._expiries: DeadlineQueue[tuple[str, str]] = DeadlineQueue()
        #: The latest expiry among the removed entries.
        self._last_expiry_ms = 0
        #: False until the whole state was read. The state can be restored without a commit being applied.
        self._is_loaded = False

    def note(self, applied: AppliedCommit) -> None:
        """Updates the index after a commit."""
        if not self._is_loaded:
            return
        if applied.of(ADMISSION):
            self._is_loaded = False  # The effective times of revocations may have changed.
            return
        for key in applied.of(REVOCATION):
            self._index(key.domain, key.subject)

    def find(
        self,
        certificates: Iterable[Issued],
        domain: str,
        principal: str,
        began_s: int,
        renewed_from: Iterable[bytes] = (),
        *,
        ever: bool = False,
    ) -> Entry | None:
        """Returns the revocation that applies to a client, or None.

        It may name one of the client's certificates, one that its certificate was renewed from (SHA-256 of each), or
        its identity. `began_s` is when the first certificate of this line of renewals was issued, in seconds since the
        epoch. With `ever`, ended revocations count, too: expired certificates can still prove an identity.
        """
        entry_of = self._recorded_entry if ever else self._indexed_entry
        if not ever:
            self._refresh()
            if not self._entries:
                return None
            revoked = self._fingerprints.get(domain)
            if revoked is None or revoked.isdisjoint(renewed_from):
                renewed_from = ()
        keys = [key for certificate in certificates for key in certificate.keys]
        keys += [(domain, subject_of_fingerprint(earlier.hex())) for earlier in renewed_from]
        for issuer, subject in keys:
            entry = entry_of(issuer, subject)
            if entry is not None:
                return entry
        try:
            entry = entry_of(domain, subject_of_identity(principal))
        except InvalidWrite:
            return None
        if entry is None or entry.issued_before_s is None or began_s >= entry.issued_before_s:
            return None
        return entry

    def revoked_singly_ms(self, domain: str, principal: str) -> int:
        """Returns when a single certificate of an identity was last revoked (ms since the epoch). 0: never."""
        self._refresh()
        subjects = self._subjects_by_owner.get((domain, principal), ())
        entries = (self._entries[domain, each] for each in subjects)
        return max((entry.revoke_ms_by_owner[principal] for entry in entries), default=0)

    def has_revoked_since(self, domain: str, principal: str, since_ms: int) -> bool:
        """Tells whether a single certificate of an identity was revoked after a time, or all that it had then. Ended
        revocations count, too.
        """
        self._refresh()
        return (
            self._last_single_ms.get((domain, principal), 0) > since_ms
            or self.find((), domain, principal, since_ms // 1000, ever=True) is not None
        )

    def in_force(self, domain: str, subject: str) -> Entry | None:
        """Returns the revocation in force for a subject, or None."""
        self._refresh()
        return self._indexed_entry(domain, subject)

    def count(self, domain: str) -> int:
        """Returns the number of revocations in force for a domain's certificates."""
        self._refresh()
        return self._counts[domain]

    def has_room(self, domain: str, subject: str) -> bool:
        """Tells whether the domain may have one more revocation, or has one of this subject already."""
        return self.count(domain) < MAX_IN_FORCE or (domain, subject) in self._entries

    def _indexed_entry(self, domain: str, subject: str) -> Entry | None:
        return self._entries.get((domain, subject))

    def _recorded_entry(self, domain: str, subject: str) -> Entry | None:
        return read_entry(self._state, domain, subject)

    def _refresh(self) -> None:
        now_ms = self.now_ms()
        if not self._is_loaded or now_ms < self._last_expiry_ms:
            # If the clock was set back, removed entries may be in force again.
            self._is_loaded, self._last_expiry_ms = True, 0
            for domain, subject in list(self._state.subjects_everywhere(COLLECTION)):
                self._index(domain, subject)
        while (expired_key := self._expiries.take(now_ms)) is not None:
            self._last_expiry_ms = max(
                self._last_expiry_ms, self._entries[expired_key].expire_ms or 0
            )
            self._unindex(*expired_key)

    def _index(self, domain: str, subject: str) -> None:
        entry = read_entry(self._state, domain, subject)
        if entry is None:
            return
        self._unindex(domain, subject)
        self._entries[domain, subject] = entry
        self._counts[domain] += 1
        fingerprint = fingerprint_in(subject)
        if fingerprint is not None:
            self._fingerprints[domain].add(fingerprint)
        for principal, revoke_ms in entry.revoke_ms_by_owner.items():
            owner = (domain, principal)
            self._subjects_by_owner[owner].add(subject)
            self._last_single_ms[owner] = max(self._last_single_ms.get(owner, 0), revoke_ms)
        if entry.expire_ms is not None:
            self._expiries.put((domain, subject), entry.expire_ms)

    def _unindex(self, domain: str, subject: str) -> None:
        entry = self._entries.pop((domain, subject), None)
        if entry is None:
            return
        self._expiries.drop((domain, subject))
        self._counts[domain] -= 1
        fingerprint = fingerprint_in(subject)
        if fingerprint is not None:
            self._fingerprints[domain].discard(fingerprint)
        for principal in entry.revoke_ms_by_owner:
            single = self._subjects_by_owner[domain, principal]
            single.discard(subject)
            if not single:
                del self._subjects_by_owner[domain, principal]


#: How many callers are remembered: more than anybody will read. Above it, those that were silent longest are forgotten.
MAX_CALLERS = 1000

#: A caller that was silent for this time has given up, or has a new certificate: agents retry every 30 seconds. A
#: successful call with the same identity does not count, because thief and owner may both be calling.
SILENT_AFTER_MS = 15 * 60 * 1000


@dataclass(frozen=True, slots=True)
class RevokedCaller:
    """One caller. Times are in milliseconds since the epoch."""

    #: Domain whose authority issued the certificate, and the principal that it names.
    domain: str
    principal: str
    first_ms: int
    last_ms: int
    #: Why the caller is refused.
    message: str


class RevokedCallers:
    """The callers of one replica. `now_ms` returns the time since the epoch."""

    def __init__(self, now_ms: Callable[[], int]) -> None:
        self._now_ms = now_ms
        #: Ordered by the last call, the latest at the end.
        self._callers: OrderedDict[tuple[str, str], RevokedCaller] = OrderedDict()

    def take(self, domain: str, principal: str, message: str) -> None:
        """Records a refused call."""
        caller, now_ms = (domain, principal), self._now_ms()
        record = self._callers.get(caller)
        if record is None or now_ms - record.last_ms > SILENT_AFTER_MS:
            record = RevokedCaller(domain, principal, now_ms, now_ms, message)
        self._callers[caller] = replace(record, last_ms=now_ms, message=message)
        self._callers.move_to_end(caller)
        if len(self._callers) > MAX_CALLERS:
            self._callers.popitem(last=False)

    def recent(self) -> Iterator[RevokedCaller]:
        """Yields the callers that were not silent for too long."""
        now_ms = self._now_ms()
        while self._callers:
            oldest = next(iter(self._callers.values()))
            if now_ms - oldest.last_ms <= SILENT_AFTER_MS:
                break
            self._callers.popitem(last=False)
        yield from list(self._callers.values())
