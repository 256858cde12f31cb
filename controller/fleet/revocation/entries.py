"""The index of active revocations, and tracking of callers that still present a revoked certificate.

A revocation cannot be undone or weakened. Its key retains every value ever written, and the latest cutoff and latest
expiry apply. Enforcement must never depend on the winning value alone, because a compromised zone could write that
value.
"""

from collections import Counter, OrderedDict, defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass, replace
from typing import NamedTuple

from controller.fleet.revocation.targets import (
    COLLECTION,
    MAX_AHEAD_MS,
    CertificateRef,
    fingerprint_subject,
    identity_subject,
    is_revocation_subject,
    parse_fingerprint_subject,
)
from controller.fleet.state_view import StateView, get_effective_ms
from controller.scheduling.deadline_queue import DeadlineQueue
from federation.errors import InvalidWrite
from federation.events.aspects import REVOCATION, TIMESTAMP_CAP
from federation.events.clock import hlc_to_ms
from federation.events.codec import Write
from federation.events.identifiers import Key
from federation.state.applied import AppliedCommit
from federation.state.state import FederationState
from souverix.v1 import revocation_pb2

#: Maximum number of active revocations per domain. If more certificates are compromised, rotate the domain's CA
#: instead, which invalidates them all.
MAX_ACTIVE_REVOCATIONS = 10_000


class RevocationEntry(NamedTuple):
    """A revocation, merged from all values written to its key."""

    domain: str
    subject: str
    #: Certificates issued before this time (seconds since the epoch) are revoked, along with their renewals. None if
    #: the revocation targets a single certificate and its renewals.
    issued_before_s: int | None
    #: When the revocation expires, or None if it is permanent.
    expire_ms: int | None
    #: The time, author and reason of the revocation, taken from the winning value.
    revoke_ms: int
    revoked_by: str
    reason: str
    #: The latest revocation time for each principal recorded as the certificate's owner. Empty if the owner is unknown
    #: or is part of the subject.
    revoke_ms_by_owner: Mapping[str, int]

    @property
    def key(self) -> tuple[str, str]:
        """Domain and subject of the revocation."""
        return self.domain, self.subject


def read_revocation(state_view: StateView, domain: str, subject: str) -> RevocationEntry | None:
    """Returns the revocation of a subject, or None if there is none."""
    key = Key(domain, subject, REVOCATION)
    winner = state_view.winner(key)
    if winner is None or not is_revocation_subject(subject):
        return None
    specs: list[revocation_pb2.RevocationSpec] = [write.body() for write in state_view.siblings(key)]
    cutoffs_s = [_issued_before_s(state_view, key, write) for write in state_view.siblings(key)]
    is_identity = subject.startswith(f"{COLLECTION}/identity-")
    expiries_ms = [value.expire_time.ToMilliseconds() for value in specs if value.HasField("expire_time")]
    spec: revocation_pb2.RevocationSpec = winner.body()
    owners = sorted((value.revoke_time.ToMilliseconds(), value.principal) for value in specs)
    return RevocationEntry(
        domain,
        subject,
        max(cutoffs_s, default=0) if is_identity else None,
        max(expiries_ms) if len(expiries_ms) == len(specs) else None,
        spec.revoke_time.ToMilliseconds(),
        winner.principal,
        spec.reason,
        {owner: revoke_ms for revoke_ms, owner in owners if owner},
    )


def _issued_before_s(state_view: StateView, key: Key, write: Write) -> int:
    """Returns an identity revocation's cutoff time in seconds since the epoch, or 0 for other kinds of revocation.

    If the writer's clock was running ahead, the cutoff is capped so that certificates issued after the clock was
    corrected stay valid.
    """
    before_s = write.body_as(REVOCATION).certificates.identity.issued_before.seconds
    effective_time_ms = get_effective_ms(state_view, key, write)
    if effective_time_ms == hlc_to_ms(write.hlc):
        return before_s
    return min(before_s, (effective_time_ms + MAX_AHEAD_MS) // 1000)


class Revocations:
    """A controller's index of active revocations. `now_ms` returns milliseconds since the epoch."""

    def __init__(self, state: FederationState, now_ms: Callable[[], int]) -> None:
        self._state = state
        self.now_ms = now_ms
        self._entries: dict[tuple[str, str], RevocationEntry] = {}
        self._counts: Counter[str] = Counter()
        #: Fingerprints of individually revoked certificates, by domain.
        self._fingerprints: defaultdict[str, set[bytes]] = defaultdict(set)
        #: Subjects of single-certificate revocations, by domain and certificate owner.
        self._subjects_by_owner: defaultdict[tuple[str, str], set[str]] = defaultdict(set)
        #: Time of each owner's latest single-certificate revocation, including expired revocations.
        self._last_revocation_ms_by_owner: dict[tuple[str, str], int] = {}
        #: When entries expire, in milliseconds since the epoch, by domain and subject.
        self._expiries: DeadlineQueue[tuple[str, str]] = DeadlineQueue()
        #: The latest expiry among the removed entries.
        self._last_expiry_ms = 0
        #: False until the full state has been indexed. Loading is lazy because the state can be restored without
        #: applying a commit.
        self._is_loaded = False

    def on_commit(self, applied: AppliedCommit) -> None:
        """Updates the index after a commit."""
        if not self._is_loaded:
            return
        if applied.select_keys(TIMESTAMP_CAP):
            self._is_loaded = False  # The effective times of revocations may have changed.
            return
        for key in applied.select_keys(REVOCATION):
            self._index(key.domain, key.subject)

    def find(
        self,
        certificates: Iterable[CertificateRef],
        domain: str,
        principal: str,
        lineage_start_s: int,
        renewed_from: Iterable[bytes] = (),
        *,
        include_expired: bool = False,
    ) -> RevocationEntry | None:
        """Returns the revocation that applies to a client, or None.

        Args:
            certificates: The client's certificate chain.
            domain: The domain whose CA issued the client certificate.
            principal: The identity in the client certificate.
            lineage_start_s: When the first certificate in the renewal lineage was issued, in seconds since the epoch.
            renewed_from: SHA-256 fingerprints of the earlier certificates in the lineage.
            include_expired: Whether to match expired revocations too. Needed where an expired certificate can still
                prove an identity.
        """
        get_entry = self._get_recorded_entry if include_expired else self._indexed_entry
        if not include_expired:
            self._refresh()
            if not self._entries:
                return None
            revoked_fingerprints = self._fingerprints.get(domain)
            if revoked_fingerprints is None or revoked_fingerprints.isdisjoint(renewed_from):
                renewed_from = ()
        keys = [key for certificate in certificates for key in certificate.keys]
        keys += [(domain, fingerprint_subject(predecessor.hex())) for predecessor in renewed_from]
        for issuer, subject in keys:
            entry = get_entry(issuer, subject)
            if entry is not None:
                return entry
        try:
            entry = get_entry(domain, identity_subject(principal))
        except InvalidWrite:
            return None
        if entry is None or entry.issued_before_s is None or lineage_start_s >= entry.issued_before_s:
            return None
        return entry

    def last_certificate_revocation_ms(self, domain: str, principal: str) -> int:
        """Returns the time of a principal's latest active single-certificate revocation (ms since the epoch), or 0."""
        self._refresh()
        subjects = self._subjects_by_owner.get((domain, principal), ())
        entries = (self._entries[domain, subject] for subject in subjects)
        return max((entry.revoke_ms_by_owner[principal] for entry in entries), default=0)

    def has_revoked_since(self, domain: str, principal: str, since_ms: int) -> bool:
        """Returns whether a principal's identity, or one of its certificates, was revoked after `since_ms`.

        Expired revocations are included.
        """
        self._refresh()
        return (
            self._last_revocation_ms_by_owner.get((domain, principal), 0) > since_ms
            or self.find((), domain, principal, since_ms // 1000, include_expired=True) is not None
        )

    def get_active(self, domain: str, subject: str) -> RevocationEntry | None:
        """Returns the active revocation for a subject, or None."""
        self._refresh()
        return self._indexed_entry(domain, subject)

    def count(self, domain: str) -> int:
        """Returns the number of active revocations for a domain's certificates."""
        self._refresh()
        return self._counts[domain]

    def has_capacity(self, domain: str, subject: str) -> bool:
        """Returns whether `subject` can be revoked without exceeding the domain's revocation limit."""
        return self.count(domain) < MAX_ACTIVE_REVOCATIONS or (domain, subject) in self._entries

    def _indexed_entry(self, domain: str, subject: str) -> RevocationEntry | None:
        return self._entries.get((domain, subject))

    def _get_recorded_entry(self, domain: str, subject: str) -> RevocationEntry | None:
        return read_revocation(self._state, domain, subject)

    def _refresh(self) -> None:
        """Loads the index if necessary, and removes expired revocations."""
        now_ms = self.now_ms()
        if not self._is_loaded or now_ms < self._last_expiry_ms:
            # If the clock went backwards, expired entries may be active again.
            self._is_loaded, self._last_expiry_ms = True, 0
            for domain, subject in list(self._state.iter_subjects_in_all_domains(COLLECTION)):
                self._index(domain, subject)
        while (expired_key := self._expiries.pop_due(now_ms)) is not None:
            self._last_expiry_ms = max(self._last_expiry_ms, self._entries[expired_key].expire_ms or 0)
            self._unindex(*expired_key)

    def _index(self, domain: str, subject: str) -> None:
        entry = read_revocation(self._state, domain, subject)
        if entry is None:
            return
        self._unindex(domain, subject)
        self._entries[domain, subject] = entry
        self._counts[domain] += 1
        fingerprint = parse_fingerprint_subject(subject)
        if fingerprint is not None:
            self._fingerprints[domain].add(fingerprint)
        for principal, revoke_ms in entry.revoke_ms_by_owner.items():
            owner = (domain, principal)
            self._subjects_by_owner[owner].add(subject)
            self._last_revocation_ms_by_owner[owner] = max(self._last_revocation_ms_by_owner.get(owner, 0), revoke_ms)
        if entry.expire_ms is not None:
            self._expiries.put((domain, subject), entry.expire_ms)

    def _unindex(self, domain: str, subject: str) -> None:
        entry = self._entries.pop((domain, subject), None)
        if entry is None:
            return
        self._expiries.drop((domain, subject))
        self._counts[domain] -= 1
        fingerprint = parse_fingerprint_subject(subject)
        if fingerprint is not None:
            self._fingerprints[domain].discard(fingerprint)
        for principal in entry.revoke_ms_by_owner:
            owner_subjects = self._subjects_by_owner[domain, principal]
            owner_subjects.discard(subject)
            if not owner_subjects:
                del self._subjects_by_owner[domain, principal]


#: Maximum number of callers tracked. The least recently seen callers are evicted first.
MAX_CALLERS = 1000

#: A caller is dropped after this long without a rejected request. Agents retry every 30 seconds, so by then the caller
#: has stopped or has a new certificate. A successful request with the same identity does not clear the entry, because
#: an attacker and the owner may both be calling.
CALLER_TTL_MS = 15 * 60 * 1000


@dataclass(frozen=True, slots=True)
class RevokedCaller:
    """A caller that presented a revoked certificate. Times are in milliseconds since the epoch."""

    #: The domain whose CA issued the certificate, and the principal in the certificate.
    domain: str
    principal: str
    first_ms: int
    last_ms: int
    #: Why the caller was rejected.
    message: str
    #: Whether the certificate is invalid because its CA was withdrawn, as by the replacement of a controller.
    is_ca_withdrawn: bool = False


class RevokedCallers:
    """Tracks the callers that a replica rejected as revoked. `now_ms` returns milliseconds since the epoch."""

    def __init__(self, now_ms: Callable[[], int]) -> None:
        self._now_ms = now_ms
        #: Ordered from least to most recently seen.
        self._callers: OrderedDict[tuple[str, str], RevokedCaller] = OrderedDict()

    def record_rejection(self, domain: str, principal: str, message: str, *, is_ca_withdrawn: bool = False) -> None:
        """Records a rejected request."""
        caller, now_ms = (domain, principal), self._now_ms()
        record = self._callers.get(caller)
        if record is None or now_ms - record.last_ms > CALLER_TTL_MS:
            record = RevokedCaller(domain, principal, now_ms, now_ms, message)
        self._callers[caller] = replace(record, last_ms=now_ms, message=message, is_ca_withdrawn=is_ca_withdrawn)
        self._callers.move_to_end(caller)
        if len(self._callers) > MAX_CALLERS:
            self._callers.popitem(last=False)

    def recent(self) -> Iterator[RevokedCaller]:
        """Yields the callers seen within the last `CALLER_TTL_MS`."""
        now_ms = self._now_ms()
        while self._callers:
            oldest_caller = next(iter(self._callers.values()))
            if now_ms - oldest_caller.last_ms <= CALLER_TTL_MS:
                break
            self._callers.popitem(last=False)
        yield from list(self._callers.values())
