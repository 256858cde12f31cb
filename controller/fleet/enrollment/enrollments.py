"""Decides about enrollments: of a machine that presents a token, and of machines that wait for approval.

Facts are written through a proposal. The certificate is passed in as an argument.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from copy import deepcopy
from typing import NamedTuple

from controller.fleet.attestation.bindings import read_active_binding
from controller.fleet.domain_rules import demanding_domain
from controller.fleet.enrollment import hardware, tokens
from controller.fleet.enrollment.errors import EnrollmentRefused, QueueFull
from controller.fleet.enrollment.stages import Stage, Step, after, stage_at
from controller.fleet.facts import Facts, domains_of, home_of, resource_name, timestamp
from federation.errors import WrongState
from federation.events.aspects import ENDORSEMENT_KEY, ENROLLMENT, JOIN_TOKEN
from federation.events.identifiers import Key
from federation.state.state import Applied, State
from souverix.internal.v1 import facts_pb2
from souverix.trust.identity import Kind
from souverix.v1 import enrollment_pb2, tpm_pb2

#: The kind of subject, and its part of the resource name.
COLLECTION = "enrollments"

#: How long an enrollment may wait for an operator, and then for its machine: a week, and a long weekend.
ENROLLMENT_TTL_MS = 14 * 86_400_000

#: Most enrollments of one domain that wait at once. Each has used a token, so an operator has asked for all of them.
MAX_PENDING = 1_000

#: Most TPMs that wait without a token and without a trusted manufacturer. Anybody can make such requests up, and the log keeps
#: each. Nobody compares more endorsement keys by hand; they belong on a list.
MAX_PENDING_UNPROVED = 50

#: Most TPMs that wait to become one known node: its own, and those of some copies of its disk.
MAX_PENDING_OF_NODE = 4

#: Digits of an endorsement key in the id of its enrollment: too many to make a key that fits a given id.
_TPM_ID_DIGITS = 20
_TPM_ID = re.compile(f"tpm-[0-9a-f]{{{_TPM_ID_DIGITS}}}")

KINDS = {
    enrollment_pb2.ENROLLMENT_KIND_NODE: Kind.NODE,
    enrollment_pb2.ENROLLMENT_KIND_RELAY: Kind.RELAY,
}

Record = facts_pb2.EnrollmentRecord


class Queue(NamedTuple):
    """Enrollments that wait under one limit, so that they cannot crowd out others."""

    #: Who waits in it, for messages.
    members: str
    limit: int


_WITH_TOKENS = Queue("machines with tokens", MAX_PENDING)


def queue_of(record: Record) -> Queue:
    """Returns the queue in which an enrollment waits."""
    if (
        record.HasField("tpm")
        and record.tpm.case != tpm_pb2.TPM_CASE_NEW
        and not record.tpm.needs_approval
    ):
        return Queue(f"TPMs for node {record.tpm.node}", MAX_PENDING_OF_NODE)
    if record.token or not record.HasField("tpm"):
        return _WITH_TOKENS
    if record.tpm.manufacturer:
        return Queue("TPMs of trusted manufacturers", MAX_PENDING)
    return Queue("TPMs of unknown manufacturers", MAX_PENDING_UNPROVED)


def subject_of_tpm(endorsement_key: str) -> str:
    """Returns the subject of a TPM's enrollment."""
    return f"{COLLECTION}/tpm-{endorsement_key[:_TPM_ID_DIGITS]}"


def check_not_reserved(node: str) -> None:
    """Raises `EnrollmentRefused` for a name whose enrollment would be that of a TPM."""
    if _TPM_ID.fullmatch(node):
        raise EnrollmentRefused(
            "ENROLLMENT_NAME_TAKEN", f"names such as {node} are those of TPMs; choose another"
        )


class Newcomer(NamedTuple):
    """A machine that asks to be enrolled."""

    node: str
    token: tokens.PresentedToken
    #: SHA-256 of its public key.
    key_hash: bytes
    source: str
    #: Whether it can use only the certificate of a relay.
    is_relay: bool = False

    @property
    def subject(self) -> str:
        """The subject of the enrollment's facts."""
        return f"{COLLECTION}/{self.node}"


class Outcome(NamedTuple):
    """The decision. The machine is told once the records are written."""

    stage: Stage
    #: The new record of the enrollment.
    record: Record
    #: The new record of the token. None: unchanged, because the token was used before.
    token: tokens.Record | None


#: Issues a certificate for this kind of machine, in DER. Called only if one is needed.
Certificate = Callable[[Kind], bytes]


def admit(
    facts: Facts,
    newcomer: Newcomer,
    own_domain: str,
    now_ms: int,
    pending: int,
    issue_certificate: Certificate,
    *,
    is_open: bool,
) -> Outcome:
    """Decides about a machine that presents a token.

    `pending` is the number of enrollments that are already waiting. Unless enrollment `is_open`, a machine that chooses
    its own name waits for approval. Raises `EnrollmentRefused`, `QueueFull`.
    """
    presented = newcomer.token
    token = tokens.required_record(facts, presented, own_domain, *KINDS)
    if token.spec.node and token.spec.node != newcomer.node:
        raise EnrollmentRefused(
            "ENROLLMENT_NODE_MISMATCH",
            f"the token is for node {token.spec.node}, and this calls itself {newcomer.node}",
            subject=f"nodes/{newcomer.node}",
        )
    if newcomer.is_relay and token.spec.kind != enrollment_pb2.ENROLLMENT_KIND_RELAY:
        raise EnrollmentRefused(
            "ENROLLMENT_NOT_FOR_A_RELAY",
            f"the token is for a node, and {newcomer.node} is a relay; have one made with `souverixctl create token "
            f"--relay --node {newcomer.node}`",
            subject=f"nodes/{newcomer.node}",
        )
    check_not_reserved(newcomer.node)
    earlier: Record | None = ENROLLMENT.read(facts, own_domain, newcomer.subject)
    if earlier is not None and (earlier.token, earlier.key_hash) == (
        presented.id,
        newcomer.key_hash,
    ):
        if not earlier.certificate:
            _check_files_allowed(facts, token, newcomer)
            # An operator or another machine may have created the node while this machine waited.
            if not token.spec.node and domains_of(facts, f"nodes/{newcomer.node}"):
                raise name_taken(newcomer.node)
        return _admit_repeated(earlier, newcomer, now_ms, issue_certificate)
    if tokens.is_used_up(token):
        raise tokens.used_up(token, presented)
    tokens.check_open(token, presented, now_ms)
    _check_files_allowed(facts, token, newcomer)
    if not token.spec.node:
        _check_name_is_free(facts, newcomer, earlier, now_ms)
    needs_approval = token.spec.needs_approval or not (token.spec.node or is_open)
    if needs_approval and pending >= MAX_PENDING:
        raise QueueFull(
            f"{pending} machines wait for approval in domain {own_domain} already; decide about them first",
            domain=own_domain,
        )
    record = Record(
        kind=token.spec.kind,
        token=presented.id,
        node_spec=tokens.node_spec_of(token),
        key_hash=newcomer.key_hash,
        source=newcomer.source,
        request_time=timestamp(now_ms),
        expire_time=timestamp(now_ms + ENROLLMENT_TTL_MS),
        stage=Stage.PENDING if needs_approval else Stage.ISSUED,  # type: ignore[arg-type]
    )
    if not needs_approval:
        record.certificate = issue_certificate(KINDS[token.spec.kind])
    return Outcome(Stage(record.stage), record, tokens.used(token, newcomer.node, now_ms))


def _check_files_allowed(facts: Facts, token: tokens.Record, newcomer: Newcomer) -> None:
    """Raises `EnrollmentRefused` if the node must have hardware keys. A relay cannot have them."""
    own_domain, subject = newcomer.token.domain, f"nodes/{newcomer.node}"
    home = home_of(facts, subject, own_domain)
    domain = home.domain if home is not None else own_domain
    # The certificate of a relay must not be a way to take a bound node out of its TPM.
    if (
        token.spec.kind == enrollment_pb2.ENROLLMENT_KIND_RELAY
        and read_active_binding(facts, domain, newcomer.node) is None
    ):
        return
    if demanding := demanding_domain(facts, domain):
        raise EnrollmentRefused(
            "HARDWARE_KEYS_REQUIRED",
            f"domain {demanding} demands hardware keys, and the key of {newcomer.node} is in a file; enroll it by its "
            "TPM (souverix-node join --tpm)",
            subject=subject,
        )


def _admit_repeated(
    earlier: Record, newcomer: Newcomer, now_ms: int, issue_certificate: Certificate
) -> Outcome:
    """Decides about a machine that asks again, with the same token and key. Raises `EnrollmentRefused`."""
    stage = stage_at(earlier, now_ms)
    subject = resource_name(newcomer.token.domain, newcomer.subject)
    if stage is Stage.REJECTED:
        raise EnrollmentRefused(
            "ENROLLMENT_REJECTED",
            f"{earlier.decide_principal} rejected this machine: {earlier.reason}",
            subject=subject,
        )
    if stage is Stage.EXPIRED:
        raise EnrollmentRefused(
            "ENROLLMENT_EXPIRED",
            "nobody approved this machine in time; ask for a new token",
            subject=subject,
        )
    if stage is Stage.APPROVED:
        issued = deepcopy(earlier)
        issued.stage = after(stage, Step.FETCH) or stage  # type: ignore[assignment]
        issued.certificate = issue_certificate(KINDS[earlier.kind])
        return Outcome(Stage.ISSUED, issued, None)
    return Outcome(stage, earlier, None)


def _check_name_is_free(
    facts: Facts, newcomer: Newcomer, earlier: Record | None, now_ms: int
) -> None:
    """Raises `EnrollmentRefused` if anything is known of the node, or if its enrollment is in progress.

    A token without a node name admits new names only. Otherwise its holder could take the place of a node, and get what
    is declared for it: also of one that has not connected yet, and in a domain below, where certificates of this domain
    are valid, too.
    """
    node = f"nodes/{newcomer.node}"
    is_in_progress = earlier is not None and stage_at(earlier, now_ms) not in (
        Stage.REJECTED,
        Stage.EXPIRED,
    )
    if is_in_progress or domains_of(facts, node):
        raise name_taken(newcomer.node)


def name_taken(node: str) -> EnrollmentRefused:
    """Returns the refusal of a machine that asks for the name of another."""
    return EnrollmentRefused(
        "ENROLLMENT_NAME_TAKEN",
        f"the name {node} is taken; to enroll a machine as this node, have a token made for it "
        f"(souverixctl create token --node {node})",
        subject=f"nodes/{node}",
    )


def decided(
    record: Record, step: Step, now_ms: int, principal: str, reason: str, name: str
) -> Record:
    """Returns the enrollment's record after an operator's decision. Raises `WrongState`."""
    stage = stage_at(record, now_ms)
    next_stage = after(stage, step)
    if next_stage is None:
        raise WrongState(
            f"{name} is {stage.name.lower()}, and cannot be {'approved' if step is Step.APPROVE else 'rejected'} any "
            "more; the machine can come again with a new token",
            subject=name,
        )
    if step is Step.APPROVE and record.tpm.case == tpm_pb2.TPM_CASE_CLONE:
        raise WrongState(
            f"{name} has a copy of the disk of {record.tpm.node}, which an approval would lock out; if the copy is "
            f"to take its place, give it a token (souverixctl create token --node {record.tpm.node})",
            subject=name,
        )
    changed = deepcopy(record)
    changed.stage = next_stage  # type: ignore[assignment]
    changed.decide_principal, changed.reason = principal, reason
    return changed


def certificate_of(facts: Facts, domain: str, node: str) -> bytes:
    """Returns the certificate of a node's latest enrollment, in DER. Empty: none was issued yet."""
    record: Record | None = ENROLLMENT.read(facts, domain, f"{COLLECTION}/{node}")
    return record.certificate if record is not None else b""


class OpenCounts:
    """The counts for one state, and the names on its lists. `note` must be called after every commit."""

    def __init__(self, state: State) -> None:
        self._state = state
        #: domain -> subject -> expiry, in milliseconds since the epoch.
        self._tokens: dict[str, dict[str, int]] = {}
        self._pending: dict[tuple[str, Queue], dict[str, int]] = {}
        #: The queue of each enrollment that was last written as waiting.
        self._queues: dict[Key, Queue] = {}
        #: By node, the entries of lists that name it or have named it. None until somebody asks.
        self._entries: dict[str, set[Key]] | None = None
        for domain, subject in state.subjects_everywhere(tokens.COLLECTION):
            self._update_counts(Key(domain, subject, JOIN_TOKEN))
        for domain, subject in state.subjects_everywhere(COLLECTION):
            self._update_counts(Key(domain, subject, ENROLLMENT))

    def note(self, applied: Applied) -> None:
        """Updates the counts after a commit."""
        for key in applied.of(JOIN_TOKEN, ENROLLMENT):
            self._update_counts(key)
        for key in applied.of(ENDORSEMENT_KEY):
            self._note_entry(key)

    def is_listed(self, own_domain: str, node: str) -> bool:
        """Tells whether a list in a subtree keeps a name for a TPM."""
        state = self._state
        if self._entries is None:
            self._entries = {}
            for domain, subject in state.subjects_everywhere(hardware.ENTRIES):
                self._note_entry(Key(domain, subject, ENDORSEMENT_KEY))
        keys = (
            k
            for k in self._entries.get(node, ())
            if state.authority.is_within(k.domain, own_domain)
        )
        entries = (hardware.entry_at(state, key.domain, key.subject) for key in keys)
        return any(each is not None and each.node == node for each in entries)

    def _note_entry(self, key: Key) -> None:
        if self._entries is not None and (entry := key.read(self._state)) is not None:
            self._entries.setdefault(entry.node, set()).add(key)

    def open_tokens(self, domain: str, now_ms: int) -> int:
        """Returns the number of usable tokens of a domain."""
        return _count_open(self._tokens.get(domain, {}), now_ms)

    def pending(self, domain: str, now_ms: int, queue: Queue = _WITH_TOKENS) -> int:
        """Returns the number of machines that wait for approval in one queue of a domain."""
        return _count_open(self._pending.get((domain, queue), {}), now_ms)

    def _update_counts(self, key: Key) -> None:
        winner = self._state.winner(key)
        if winner is None:
            return
        if key.aspect == JOIN_TOKEN:
            token = winner.body_as(JOIN_TOKEN)
            is_open = not (tokens.is_used_up(token) or token.revoked)
            expire_time = token.spec.expire_time
            expiries = self._tokens.setdefault(key.domain, {})
        else:
            record = winner.body_as(ENROLLMENT)
            is_open, expire_time = record.stage == int(Stage.PENDING), record.expire_time
            if former := self._queues.pop(key, None):
                self._pending[key.domain, former].pop(key.subject, None)
            if not is_open:
                return
            queue = self._queues[key] = queue_of(record)
            expiries = self._pending.setdefault((key.domain, queue), {})
        if is_open:
            expiries[key.subject] = expire_time.ToMilliseconds()
        else:
            expiries.pop(key.subject, None)


def _count_open(expiries: dict[str, int], now_ms: int) -> int:
    """Removes expired entries, and returns the number of the others."""
    for subject in [subject for subject, ends_ms in expiries.items() if ends_ms <= now_ms]:
        del expiries[subject]
    return len(expiries)
