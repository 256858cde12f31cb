"""Keeps a second copy of membership decisions and revocations, and reinstates those that a restore has lost.

A decision about a domain is stored in that domain's streams, which its siblings never receive. After the parent is
restored, the only controller that could return a revocation may therefore be the revoked one.

To prevent this, a controller also writes each decision to its own domain's control stream, encrypted with a key that
only it has. Its parent and all its children replicate that stream, and any of them can return it after a restore. They
can neither read nor forge a copy. When a copy returns without its original, the controller writes the decision again as
an ordinary record, so that no other code needs to know about copies.

Only decisions that withdraw trust are reinstated. A lost join is merely reported, because the peer that returned it may
have missed, or may be withholding, the retirement that followed.
"""

from itertools import islice
from typing import NamedTuple, Protocol

from federation.events.aspects import (
    AUTHORITY,
    CERTIFICATE_AUTHORITY,
    MEMBERSHIP_COPY,
    RETIREMENT,
    REVOCATION,
    STREAM_REVOKED,
)
from federation.events.causality import covers, join
from federation.events.codec import Write, dot_to_message
from federation.events.identifiers import Aspect, Key, Lane, Origin, StreamId
from federation.state.applied import AppliedCommit
from federation.state.state import FederationState
from federation.writes.proposal import MAX_EVENT_BYTES, Proposal
from federation.writes.transfers import authority_key
from souverix.internal.v1 import event_pb2
from souverix.v1 import authority_pb2

_COPIES = "membership-copies"

#: The subject collection for the copies and for each copied aspect.
_COLLECTIONS: dict[Aspect, str] = {
    MEMBERSHIP_COPY: _COPIES,
    AUTHORITY: "domains",
    RETIREMENT: "domains",
    CERTIFICATE_AUTHORITY: "domains",
    STREAM_REVOKED: "controllers",
    REVOCATION: "revocations",
}

#: Number of keys that one call examines, so that thousands of revocations do not block the caller.
BATCH_SIZE = 64

#: Size of the largest decision whose copy, with its padding and headers, still fits into an event.
MAX_DECISION_BYTES = MAX_EVENT_BYTES - 2048


class Cipher(Protocol):
    """Authenticated encryption with keys that only this controller has, and that are part of its backups."""

    def digest(self, name: bytes) -> str:
        """Returns the keyed digest of `name`."""

    def encrypt(self, plaintext: bytes) -> bytes:
        """Encrypts `plaintext`, hiding its exact length."""

    def decrypt(self, ciphertext: bytes) -> bytes | None:
        """Returns the plaintext, or None if `ciphertext` was created with another key."""


class MembershipDecision(NamedTuple):
    """A membership decision or a revocation."""

    key: Key
    write: Write


class MembershipCopies:
    """Tracks the decisions that still need to be copied or reinstated. Call `on_commit` after every commit."""

    def __init__(self, state: FederationState, own_domain: str, cipher: Cipher) -> None:
        self._state = state
        self._own_domain = own_domain
        self._cipher = cipher
        #: False until the first use, because a checkpoint fills the state without any commit.
        self._is_loaded = False
        #: The keys that may need a write, as an ordered set.
        self._pending: dict[Key, None] = {}
        #: Decisions about domains or joins that are missing from the tree, by the key of their copy.
        self._orphans: dict[Key, MembershipDecision] = {}

    def on_commit(self, applied_commit: AppliedCommit) -> None:
        """Queues the membership records and backup copies that a commit has changed.

        Writes from downstream controllers are ignored. Key distribution waits until the queue is empty, so they could
        otherwise block it.
        """
        if not self._is_loaded:
            return
        for key in applied_commit.select_keys(*_COLLECTIONS):
            is_copy = key.aspect == MEMBERSHIP_COPY
            is_relevant = key.domain == self._own_domain if is_copy else bool(self._find_uncopied(key))
            if is_relevant:
                self._pending[key] = None
        if applied_commit.authority_changed or applied_commit.select_keys(MEMBERSHIP_COPY):
            for copy_key, (key, _) in self._orphans.items():
                if key.aspect == RETIREMENT or self._state.authority.get_path(key.domain):
                    self._pending[copy_key] = None

    def has_work(self) -> bool:
        """Returns whether `write_pending` has work to do. If so, a revoked controller may still appear to be
        trusted.
        """
        return bool(self._next_batch() or self._pending)

    def write_pending(self, proposal: Proposal) -> list[MembershipDecision]:
        """Writes a batch of backup copies and restored membership records. Returns the restored records.

        Errors from `Proposal.write` are propagated.
        """
        reinstated = []
        for key, decisions in self._next_batch().items():
            if proposal.is_full:
                break
            for decision in decisions:
                if key.aspect == MEMBERSHIP_COPY:
                    reinstate(proposal, decision)
                    reinstated.append(decision)
                else:
                    self._copy(proposal, decision)
        return reinstated

    def find_lost_members(self) -> list[authority_pb2.AuthorityRecord]:
        """Returns the authority records of the domains that joined after the restored backup was taken.

        The result is complete only when `has_work` returns False.
        """
        joins = (write for key, write in self._orphans.values() if key.aspect == AUTHORITY)
        records = {record.domain: record for record in map(Write.body, joins)}
        return [records[domain] for domain in sorted(records) if not self._state.authority.has_controller(domain)]

    def has_lost_exclusion(self, domain: str) -> bool:
        """Returns whether a domain that is missing from the tree was retired, or had its controller revoked.

        The decision would be reinstated as soon as a domain with that ID appears. The result is complete only when
        `has_work` returns False.
        """
        exclusions = (key for key, _ in self._orphans.values() if key.aspect in (RETIREMENT, STREAM_REVOKED))
        return any(key.domain == domain for key in exclusions)

    def _next_batch(self) -> dict[Key, list[MembershipDecision]]:
        """Examines a batch of pending keys. A key stays pending until the state shows that its write is committed."""
        if not self._is_loaded:
            self._is_loaded = True
            self._pending = {
                Key(domain, subject, aspect): None
                for aspect, collection in _COLLECTIONS.items()
                for domain, subject in self._state.iter_subjects_in_all_domains(collection)
            }
        batch = {}
        for key in list(islice(self._pending, BATCH_SIZE)):
            find = self._find_lost if key.aspect == MEMBERSHIP_COPY else self._find_uncopied
            if decisions := find(key):
                batch[key] = decisions
            else:
                del self._pending[key]
        return batch

    def _is_descendant(self, domain: str) -> bool:
        return self._own_domain in (self._state.authority.get_path(domain) or ())[:-1]

    def _copy_key(self, key: Key, timestamp: int = 0) -> Key:
        """Returns the key of a record's backup copy. All authority records of a domain share one copy."""
        name = f"{key.domain} {key.subject} {key.aspect} {0 if key.aspect == AUTHORITY else timestamp}"
        digest = self._cipher.digest(name.encode())
        return Key(self._own_domain, f"{_COPIES}/{digest}", MEMBERSHIP_COPY)

    # Copying.

    def _find_uncopied(self, key: Key) -> list[MembershipDecision]:
        """Returns the values of `key` that do not have a backup copy yet.

        Writes from downstream controllers are skipped, because copying them would let one zone flood its siblings.
        """
        if not self._is_descendant(key.domain):
            return []
        state = self._state
        return [
            MembershipDecision(key, write)
            for write in state.siblings(key)
            if write.origin.controller in state.authority.controllers_on_path(self._own_domain)
            and len(write.raw) <= MAX_DECISION_BYTES
            and _needs_backup_copy(write)
            and not state.siblings(self._copy_key(key, write.hlc))
        ]

    def _copy(self, proposal: Proposal, decision: MembershipDecision) -> None:
        """Writes an encrypted backup copy of a membership record to this controller's own domain."""
        key, write = decision
        content = event_pb2.MembershipCopy.Content(domain=key.domain, dot=dot_to_message(write.dot), event=write.raw)
        proposal.write(
            *self._copy_key(key, write.hlc),
            event_pb2.MembershipCopy(ciphertext=self._cipher.encrypt(content.SerializeToString())),
            principal=f"controller:{self._state.controller}",
        )

    # Reinstating.

    def _find_lost(self, copy_key: Key) -> list[MembershipDecision]:
        """Returns the membership records that were lost in a restore and must be rewritten from this backup copy."""
        self._orphans.pop(copy_key, None)
        decision = self._read(copy_key)
        if decision is None or _is_invalidated(self._state, decision):
            return []
        domain, _, aspect = decision.key
        if self._state.authority.get_path(domain) is not None:
            if aspect == AUTHORITY and not self._state.authority.has_controller(domain):
                self._orphans[copy_key] = decision  # The backup has the domain's declaration, but not its join.
            can_reinstate = aspect != AUTHORITY and self._is_descendant(domain)
            return [decision] if can_reinstate and is_lost(self._state, self._own_domain, decision) else []
        self._orphans[copy_key] = decision
        # If a domain both joined and was retired after the backup, restore both records. This keeps its ID reserved,
        # and prevents reuse of the encryption keys that it had access to.
        if aspect == RETIREMENT and (join_decision := self._lost_join(domain)):
            return [join_decision, decision]
        return []

    def _lost_join(self, domain: str) -> MembershipDecision | None:
        """Returns the backed-up authority record of a lost domain, or None if there is none or its parent is
        unknown.
        """
        tree = self._state.authority
        decision = self._read(self._copy_key(authority_key(domain)))
        if decision and self._own_domain in (tree.get_path(decision.write.body().parent) or ()):
            return decision
        return None

    def _read(self, copy_key: Key) -> MembershipDecision | None:
        """Decrypts a backup copy. Returns None if it does not exist or was not created by this controller."""
        body = copy_key.read(self._state) if copy_key.domain == self._own_domain else None
        plaintext = None if body is None else self._cipher.decrypt(body.ciphertext)
        if plaintext is None:
            return None
        content = event_pb2.MembershipCopy.Content.FromString(plaintext)
        origin = Origin(content.dot.controller, content.dot.incarnation)
        write = self._state.decoder.decode_stored(origin, content.dot.sequence, content.event)
        return write and MembershipDecision(Key(content.domain, write.subject, write.aspect), write)


def _needs_backup_copy(write: Write) -> bool:
    """Returns whether a write adds a controller or withdraws trust, and therefore needs a backup copy."""
    if write.aspect == AUTHORITY:
        return bool(write.body().controller)
    if write.aspect == STREAM_REVOKED:
        return not write.body().positions_only
    return write.aspect != CERTIFICATE_AUTHORITY or bool(write.body().withdrawn)


def _is_invalidated(state: FederationState, decision: MembershipDecision) -> bool:
    """Returns whether a record's copy must be ignored because its writer's stream was revoked."""
    key, write = decision
    stream = StreamId(key.domain, write.origin, Lane.CONTROL)
    limit = state.limit(stream)
    if limit is None:
        return False
    revoked_incarnation = state.validity.restrictions.revoked_incarnation(write.origin.controller)
    # A thief's fork reuses valid sequence numbers, so only the event that the revoked stream has there counts.
    is_decided_by_log = (
        write.origin.incarnation <= revoked_incarnation
        and stream in state.streams
        and write.sequence <= state.streams[stream].applied
    )
    return write.sequence > limit.last or is_decided_by_log


def is_lost(state: FederationState, own_domain: str, decision: MembershipDecision) -> bool:
    """Returns whether a backed-up membership record is missing from the state and has not been superseded."""
    key, write = decision
    values = state.siblings(key)
    if key.aspect.grow_only:
        # A downstream controller can forge a value with the same timestamp.
        trusted_controllers = state.authority.controllers_on_path(own_domain)
        return all(value.hlc != write.hlc for value in values if value.origin.controller in trusted_controllers)
    return not any(value.hlc == write.hlc or covers(value.context, write.dot) for value in values)


def reinstate(proposal: Proposal, decision: MembershipDecision) -> None:
    """Rewrites a lost record with its original author and timestamp, so that newer records still take precedence."""
    key, write = decision
    # Citing an event also supersedes its stream's earlier values, and any event that reuses its number after a
    # rollback. Those can be concurrent authority records, so such a record stays next to its equal original.
    context = write.context if key.aspect == AUTHORITY else join([(write.context, write.dot)])
    proposal.write(*key, write.body(), principal=write.principal, hlc=write.hlc, context=context)
