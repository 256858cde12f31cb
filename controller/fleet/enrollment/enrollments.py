"""Decides about enrollments: of a machine that presents a token, and of machines that wait for approval.

Facts are written through a proposal. The certificate is passed in as an argument.
"""

from __future__ import annotations

from collections.abc import Callable
from copy import deepcopy
from typing import NamedTuple

from controller.fleet.enrollment import tokens
from controller.fleet.enrollment.errors import EnrollmentRefused, QueueFull
from controller.fleet.enrollment.stages import Stage, Step, after, stage_at
from controller.fleet.facts import Facts, domains_of, resource_name, timestamp
from federation.errors import WrongState
from federation.events.aspects import ENROLLMENT, JOIN_TOKEN
from federation.events.identifiers import Key
from federation.state.state import Applied, State
from souverix.internal.v1 import facts_pb2
from souverix.trust.identity import Kind
from souverix.v1 import enrollment_pb2

#: The kind of subject, and its part of the resource name.
COLLECTION = "enrollments"

#: How long an enrollment may wait for an operator, and then for its machine: a week, and a long weekend.
ENROLLMENT_TTL_MS = 14 * 86_400_000

#: Most enrollments of one domain that wait at once. Each has used a token, so an operator has asked for all of them.
MAX_PENDING = 1_000

KINDS = {
    enrollment_pb2.ENROLLMENT_KIND_NODE: Kind.NODE,
    enrollment_pb2.ENROLLMENT_KIND_RELAY: Kind.RELAY,
}

Record = facts_pb2.EnrollmentRecord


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
) -> Outcome:
    """Decides about a machine that presents a token. `pending` is the number of enrollments that wait already. Raises
    `EnrollmentRefused`, `QueueFull`.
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
    earlier: Record | None = ENROLLMENT.read(facts, own_domain, newcomer.subject)
    if earlier is not None and (earlier.token, earlier.key_hash) == (
        presented.id,
        newcomer.key_hash,
    ):
        return _admit_repeated(earlier, newcomer, now_ms, issue_certificate)
    if tokens.is_used_up(token):
        raise tokens.used_up(token, presented)
    tokens.check_open(token, presented, now_ms)
    if not token.spec.node:
        _check_name_is_free(facts, newcomer, earlier, now_ms)
    needs_approval = token.spec.needs_approval
    if needs_approval and pending >= MAX_PENDING:
        raise QueueFull(
            f"{pending} machines wait for approval in domain {own_domain} already; decide about them first",
            domain=own_domain,
        )
    record = Record(
        kind=token.spec.kind,
        token=presented.id,
        key_hash=newcomer.key_hash,
        source=newcomer.source,
        request_time=timestamp(now_ms),
        expire_time=timestamp(now_ms + ENROLLMENT_TTL_MS),
        stage=Stage.PENDING if needs_approval else Stage.ISSUED,  # type: ignore[arg-type]
    )
    if not needs_approval:
        record.certificate = issue_certificate(KINDS[token.spec.kind])
    return Outcome(Stage(record.stage), record, tokens.used(token, newcomer.node, now_ms))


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
    if stage is Stage.LAPSED:
        raise EnrollmentRefused(
            "ENROLLMENT_LAPSED",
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
        Stage.LAPSED,
    )
    if is_in_progress or domains_of(facts, node):
        raise EnrollmentRefused(
            "ENROLLMENT_NAME_TAKEN",
            f"the name {newcomer.node} is taken; to enroll a machine as this node, have a token made for it "
            f"(souverixctl create token --node {newcomer.node})",
            subject=node,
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
    changed = deepcopy(record)
    changed.stage = next_stage  # type: ignore[assignment]
    changed.decide_principal, changed.reason = principal, reason
    return changed


def certificate_of(facts: Facts, domain: str, node: str) -> bytes:
    """Returns the certificate of a node's latest enrollment, in DER. Empty: none was issued yet."""
    record: Record | None = ENROLLMENT.read(facts, domain, f"{COLLECTION}/{node}")
    return record.certificate if record is not None else b""


class OpenCounts:
    """The counts for one state. `note` must be called after every commit."""

    def __init__(self, state: State) -> None:
        self._state = state
        #: domain -> subject -> expiry, in milliseconds since the epoch.
        self._tokens: dict[str, dict[str, int]] = {}
        self._pending: dict[str, dict[str, int]] = {}
        for domain, subject in state.subjects_everywhere(tokens.COLLECTION):
            self._update_counts(Key(domain, subject, JOIN_TOKEN))
        for domain, subject in state.subjects_everywhere(COLLECTION):
            self._update_counts(Key(domain, subject, ENROLLMENT))

    def note(self, applied: Applied) -> None:
        """Updates the counts after a commit."""
        for key in applied.of(JOIN_TOKEN, ENROLLMENT):
            self._update_counts(key)

    def open_tokens(self, domain: str, now_ms: int) -> int:
        """Returns the number of usable tokens of a domain."""
        return _count_open(self._tokens.get(domain, {}), now_ms)

    def pending(self, domain: str, now_ms: int) -> int:
        """Returns the number of machines that wait for approval in a domain."""
        return _count_open(self._pending.get(domain, {}), now_ms)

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
            expiries = self._pending.setdefault(key.domain, {})
        if is_open:
            expiries[key.subject] = expire_time.ToMilliseconds()
        else:
            expiries.pop(key.subject, None)


def _count_open(expiries: dict[str, int], now_ms: int) -> int:
    """Removes expired entries, and returns the number of the others."""
    for subject in [subject for subject, ends_ms in expiries.items() if ends_ms <= now_ms]:
        del expiries[subject]
    return len(expiries)
