"""Join decisions for machines that present a join token or await approval.

The caller supplies the function that issues certificates, and writes the resulting records.
"""

import re
from collections.abc import Callable
from copy import deepcopy
from typing import NamedTuple

from controller.fleet.attestation.bindings import read_active_binding
from controller.fleet.domain_rules import find_domain_requiring_hardware_keys
from controller.fleet.enrollment import hardware, tokens
from controller.fleet.enrollment.errors import EnrollmentRejected, QueueFull
from controller.fleet.enrollment.stages import EnrollmentStage, EnrollmentStep, advance_stage, evaluate_stage
from controller.fleet.node_flags import HAS_MACHINE, MACHINE_ASPECTS, MAY_NEED_REVIEW, list_flagged, may_have_flags
from controller.fleet.state_view import (
    StateView,
    find_node_placement,
    get_authority_table,
    get_resource_name,
    get_subject_domains,
    timestamp,
)
from federation.errors import WrongState
from federation.events.aspects import ENDORSEMENT_KEY, ENROLLMENT, JOIN_TOKEN
from federation.events.identifiers import Key
from federation.state.applied import AppliedCommit, listens_to
from federation.state.state import FederationState
from souverix.internal.v1 import records_pb2
from souverix.trust.identity import Kind
from souverix.v1 import enrollment_pb2, tpm_pb2

#: The collection name in enrollment subjects and resource names.
COLLECTION = "enrollments"

#: How long an enrollment can wait for approval and for the machine to fetch its certificate: two weeks.
ENROLLMENT_TTL_MS = 14 * 86_400_000

#: Maximum number of pending enrollments per domain. The limit is high because an operator issued a token for each.
MAX_PENDING = 1_000

#: Maximum number of pending TPMs with neither a token nor a trusted manufacturer. The limit is low because anyone can
#: forge such requests and the log retains them all. Larger batches should use an endorsement key list.
MAX_PENDING_UNVERIFIED = 50

#: Maximum number of pending TPMs that claim the same existing node: its own TPM and a few from cloned disks.
MAX_PENDING_PER_NODE = 4

#: Number of fingerprint digits in a TPM's enrollment ID. Enough to make generating a key for a given ID infeasible.
_TPM_ID_DIGITS = 20
_TPM_ID = re.compile(f"tpm-[0-9a-f]{{{_TPM_ID_DIGITS}}}")

KINDS = {enrollment_pb2.ENROLLMENT_KIND_NODE: Kind.NODE, enrollment_pb2.ENROLLMENT_KIND_RELAY: Kind.RELAY}

Record = records_pb2.EnrollmentRecord


class ApprovalQueue(NamedTuple):
    """A category of pending enrollments with its own limit, so that one category cannot crowd out the others."""

    #: Describes the queue's members in error messages.
    members: str
    limit: int


_TOKEN_QUEUE = ApprovalQueue("machines with tokens", MAX_PENDING)


def select_queue(record: Record) -> ApprovalQueue:
    """Returns the queue that a pending enrollment belongs to."""
    if record.HasField("tpm") and record.tpm.case != tpm_pb2.TPM_CASE_NEW and not record.tpm.needs_approval:
        return ApprovalQueue(f"TPMs for node {record.tpm.node}", MAX_PENDING_PER_NODE)
    if record.token or not record.HasField("tpm"):
        return _TOKEN_QUEUE
    if record.tpm.manufacturer:
        return ApprovalQueue("TPMs from trusted manufacturers", MAX_PENDING)
    return ApprovalQueue("TPMs from unknown manufacturers", MAX_PENDING_UNVERIFIED)


def tpm_enrollment_subject(endorsement_key: str) -> str:
    """Returns the subject of a TPM's enrollment."""
    return f"{COLLECTION}/tpm-{endorsement_key[:_TPM_ID_DIGITS]}"


def check_not_reserved(node: str) -> None:
    """Raises `EnrollmentRejected` if a node name has the form reserved for TPM enrollment IDs."""
    if _TPM_ID.fullmatch(node):
        raise EnrollmentRejected(
            "ENROLLMENT_NAME_TAKEN", f"node name {node} is reserved for TPM enrollments; choose a different name"
        )


class TokenApplicant(NamedTuple):
    """A machine that requests enrollment with a join token."""

    node: str
    token: tokens.PresentedToken
    #: SHA-256 of the machine's public key.
    key_hash: bytes
    source: str
    #: Whether the machine needs a relay certificate.
    is_relay: bool = False

    @property
    def subject(self) -> str:
        """The subject of the machine's enrollment record."""
        return f"{COLLECTION}/{self.node}"


class EnrollmentDecision(NamedTuple):
    """An enrollment decision. The machine receives the response only after the records are committed."""

    stage: EnrollmentStage
    #: The new enrollment record.
    record: Record
    #: The updated token record, or None for a repeated request that does not consume the token again.
    token: tokens.Record | None


#: Issues a DER-encoded certificate for the given kind of machine.
IssueCertificate = Callable[[Kind], bytes]


def admit(
    state_view: StateView,
    applicant: TokenApplicant,
    own_domain: str,
    now_ms: int,
    pending: int,
    issue_certificate: IssueCertificate,
    *,
    is_open: bool,
) -> EnrollmentDecision:
    """Decides whether to admit a machine that presents a join token.

    Args:
        state_view: The replicated state.
        applicant: The machine and its token.
        own_domain: This controller's domain.
        pending: The number of enrollments already awaiting approval.
        issue_certificate: Called only if the machine needs a new certificate.
        is_open: Whether enrollment is open. If not, a machine that chooses its own name needs approval.

    Raises:
        EnrollmentRejected: If the token, name or key is unacceptable, or the enrollment was rejected or has expired.
        QueueFull: If too many enrollments are awaiting approval.
    """
    presented_token = applicant.token
    token = tokens.authenticate_token(state_view, presented_token, own_domain, *KINDS)
    if token.spec.node and token.spec.node != applicant.node:
        raise EnrollmentRejected(
            "ENROLLMENT_NODE_MISMATCH",
            f"the token is for node {token.spec.node}, but this machine requested the name {applicant.node}",
            subject=f"nodes/{applicant.node}",
        )
    if applicant.is_relay and token.spec.kind != enrollment_pb2.ENROLLMENT_KIND_RELAY:
        raise EnrollmentRejected(
            "ENROLLMENT_NOT_FOR_A_RELAY",
            f"the token is for a node, but {applicant.node} is a relay; create a relay token with "
            f"`souverixctl create token --relay --node {applicant.node}`",
            subject=f"nodes/{applicant.node}",
        )
    check_not_reserved(applicant.node)
    existing_record: Record | None = ENROLLMENT.read(state_view, own_domain, applicant.subject)
    if existing_record is not None and (existing_record.token, existing_record.key_hash) == (
        presented_token.id,
        applicant.key_hash,
    ):
        if not existing_record.certificate:
            _check_software_key_allowed(state_view, token, applicant)
            # An operator or another machine may have created the node while this machine waited.
            if not token.spec.node and get_subject_domains(state_view, f"nodes/{applicant.node}"):
                raise name_taken_error(applicant.node)
        return _admit_repeated(existing_record, applicant, now_ms, issue_certificate)
    if tokens.is_used_up(token):
        raise tokens.used_up_error(token, presented_token)
    tokens.check_active(token, presented_token, now_ms)
    _check_software_key_allowed(state_view, token, applicant)
    if not token.spec.node:
        _check_name_is_free(state_view, applicant, existing_record, now_ms)
    needs_approval = token.spec.needs_approval or not (token.spec.node or is_open)
    if needs_approval and pending >= MAX_PENDING:
        raise QueueFull(
            f"too many machines ({pending}) are awaiting approval in domain {own_domain}; approve or reject them first",
            domain=own_domain,
        )
    record = Record(
        kind=token.spec.kind,
        token=presented_token.id,
        node_spec=tokens.build_token_node_spec(token),
        key_hash=applicant.key_hash,
        source=applicant.source,
        request_time=timestamp(now_ms),
        expire_time=timestamp(now_ms + ENROLLMENT_TTL_MS),
        stage=EnrollmentStage.PENDING if needs_approval else EnrollmentStage.ISSUED,  # type: ignore[arg-type]
    )
    if not needs_approval:
        record.certificate = issue_certificate(KINDS[token.spec.kind])
    return EnrollmentDecision(EnrollmentStage(record.stage), record, tokens.record_use(token, applicant.node, now_ms))


def _check_software_key_allowed(state_view: StateView, token: tokens.Record, applicant: TokenApplicant) -> None:
    """Raises `EnrollmentRejected` if the node is required to use hardware keys.

    Relays are exempt, because they do not support hardware keys.
    """
    own_domain, subject = applicant.token.domain, f"nodes/{applicant.node}"
    placement = find_node_placement(state_view, subject, own_domain)
    domain = placement.domain if placement is not None else own_domain
    # A TPM-bound node must not be able to switch to software keys by enrolling as a relay.
    if (
        token.spec.kind == enrollment_pb2.ENROLLMENT_KIND_RELAY
        and read_active_binding(state_view, domain, applicant.node) is None
    ):
        return
    if requiring_domain := find_domain_requiring_hardware_keys(state_view, domain):
        raise EnrollmentRejected(
            "HARDWARE_KEYS_REQUIRED",
            f"domain {requiring_domain} requires hardware keys, but {applicant.node} stores its key in a "
            "file; enroll it with `souverix-node join --tpm`",
            subject=subject,
        )


def _admit_repeated(
    existing_record: Record, applicant: TokenApplicant, now_ms: int, issue_certificate: IssueCertificate
) -> EnrollmentDecision:
    """Handles a repeated enrollment request with the same token and key.

    Raises:
        EnrollmentRejected: If the original enrollment was rejected or has expired.
    """
    stage = evaluate_stage(existing_record, now_ms)
    subject = get_resource_name(applicant.token.domain, applicant.subject)
    if stage is EnrollmentStage.REJECTED:
        raise EnrollmentRejected(
            "ENROLLMENT_REJECTED",
            f"{existing_record.decide_principal} rejected this machine: {existing_record.reason}",
            subject=subject,
        )
    if stage is EnrollmentStage.EXPIRED:
        raise EnrollmentRejected(
            "ENROLLMENT_EXPIRED", "the enrollment expired before it was completed; request a new token", subject=subject
        )
    if stage is EnrollmentStage.APPROVED:
        issued_record = deepcopy(existing_record)
        issued_record.stage = advance_stage(stage, EnrollmentStep.FETCH) or stage  # type: ignore[assignment]
        issued_record.certificate = issue_certificate(KINDS[existing_record.kind])
        return EnrollmentDecision(EnrollmentStage.ISSUED, issued_record, None)
    return EnrollmentDecision(stage, existing_record, None)


def _check_name_is_free(
    state_view: StateView, applicant: TokenApplicant, existing_record: Record | None, now_ms: int
) -> None:
    """Raises `EnrollmentRejected` if the node name is already in use or is being enrolled.

    A token that specifies no node can only enroll new names. Otherwise its holder could impersonate a node and receive
    that node's desired state. This includes nodes that have never connected and nodes in subdomains, where this
    domain's certificates are also valid.
    """
    node = f"nodes/{applicant.node}"
    is_in_progress = existing_record is not None and evaluate_stage(existing_record, now_ms) not in (
        EnrollmentStage.REJECTED,
        EnrollmentStage.EXPIRED,
    )
    if is_in_progress or get_subject_domains(state_view, node):
        raise name_taken_error(applicant.node)


def name_taken_error(node: str) -> EnrollmentRejected:
    """Builds the error for a machine that requests a name that is already in use."""
    return EnrollmentRejected(
        "ENROLLMENT_NAME_TAKEN",
        f"node name {node} is already in use; to add this machine as another node, run the command again with "
        f"`--node ID`; only if it replaces that node, use a token from `souverixctl create token --node {node}`",
        subject=f"nodes/{node}",
    )


def apply_decision(record: Record, step: EnrollmentStep, now_ms: int, principal: str, reason: str, name: str) -> Record:
    """Returns a copy of an enrollment record with an operator's decision applied.

    Args:
        record: The current enrollment record.
        step: The decision, APPROVE or REJECT.
        now_ms: The current time, used to check for expiry.
        principal: The operator who made the decision.
        reason: The operator's justification.
        name: The enrollment's resource name, for error messages.

    Raises:
        WrongState: If the enrollment's stage does not allow the decision, or the decision would approve a clone.
    """
    stage = evaluate_stage(record, now_ms)
    next_stage = advance_stage(stage, step)
    if next_stage is None:
        raise WrongState(
            f"{name} is already {stage.name.lower()} and can no longer be "
            f"{'approved' if step is EnrollmentStep.APPROVE else 'rejected'}; the machine can enroll again with "
            "a new token",
            subject=name,
        )
    if step is EnrollmentStep.APPROVE and record.tpm.case == tpm_pb2.TPM_CASE_CLONE:
        raise WrongState(
            f"cannot approve {name}: the machine has a cloned disk from {record.tpm.node}, and "
            "approving it would lock out the original; to replace the original, enroll the clone "
            f"with a token from `souverixctl create token --node {record.tpm.node}`",
            subject=name,
        )
    updated_record = deepcopy(record)
    updated_record.stage = next_stage  # type: ignore[assignment]
    updated_record.decide_principal, updated_record.reason = principal, reason
    return updated_record


def read_issued_certificate(state_view: StateView, domain: str, node: str) -> bytes:
    """Returns the DER certificate from a node's latest enrollment, or empty bytes if none has been issued."""
    record: Record | None = ENROLLMENT.read(state_view, domain, f"{COLLECTION}/{node}")
    return record.certificate if record is not None else b""


def has_enrolled(state_view: StateView, domain: str, subject: str) -> bool:
    """Returns whether a node that is or was in `domain` has ever connected, or received a certificate on its path."""
    node, path = subject.partition("/")[2], get_authority_table(state_view).get_path(domain) or ()
    return any(state_view.siblings(Key(domain, subject, aspect)) for aspect in MACHINE_ASPECTS) or any(
        read_issued_certificate(state_view, ancestor, node) for ancestor in path
    )


def may_have_enrolled(state: FederationState, domain: str, subject: str) -> bool:
    """Returns False if `has_enrolled` is false in the committed state, without reading an evicted record."""
    enrollment = f"{COLLECTION}/{subject.partition('/')[2]}"
    return may_have_flags(state, domain, subject, HAS_MACHINE) or bool(state.table.find_domains(enrollment))


class EnrollmentIndex:
    """An index of usable tokens, pending enrollments, and node names reserved by endorsement key lists.

    The index must be updated after every commit.
    """

    def __init__(self, state: FederationState) -> None:
        self._state = state
        #: domain -> subject -> expiry, in milliseconds since the epoch.
        self._token_expiries: dict[str, dict[str, int]] = {}
        self._pending_expiries: dict[tuple[str, ApprovalQueue], dict[str, int]] = {}
        #: The queue of each enrollment whose stored stage is PENDING.
        self._queues: dict[Key, ApprovalQueue] = {}
        #: The endorsement key entries that refer, or once referred, to each node. Built on first use.
        self._entries: dict[str, set[Key]] | None = None
        for domain, subject in state.iter_subjects_in_all_domains(tokens.COLLECTION):
            self._update_counts(Key(domain, subject, JOIN_TOKEN))
        for domain in state.table.domains_of_kind.get(COLLECTION, ()):
            for subject in list_flagged(state, domain, MAY_NEED_REVIEW, COLLECTION):
                self._update_counts(Key(domain, subject, ENROLLMENT))

    @listens_to(JOIN_TOKEN, ENROLLMENT, ENDORSEMENT_KEY)
    def on_commit(self, applied: AppliedCommit) -> None:
        """Updates the index after a commit."""
        for key in applied.select_keys(JOIN_TOKEN, ENROLLMENT):
            self._update_counts(key)
        for key in applied.select_keys(ENDORSEMENT_KEY):
            self._index_entry(key)

    def is_listed(self, own_domain: str, node: str) -> bool:
        """Returns whether an endorsement key allowlist in the subtree of `own_domain` reserves the node name."""
        state = self._state
        if self._entries is None:
            self._entries = {}
            for domain, subject in state.iter_subjects_in_all_domains(hardware.ENTRIES):
                self._index_entry(Key(domain, subject, ENDORSEMENT_KEY))
        keys = (
            entry_key
            for entry_key in self._entries.get(node, ())
            if state.authority.is_within(entry_key.domain, own_domain)
        )
        entries = (hardware.read_key_entry(state, key.domain, key.subject) for key in keys)
        return any(entry is not None and entry.node == node for entry in entries)

    def _index_entry(self, key: Key) -> None:
        if self._entries is not None and (entry := key.read(self._state)) is not None:
            self._entries.setdefault(entry.node, set()).add(key)

    def count_usable_tokens(self, domain: str, now_ms: int) -> int:
        """Returns the number of usable tokens in a domain."""
        return _prune_and_count(self._token_expiries.get(domain, {}), now_ms)

    def count_pending(self, domain: str, now_ms: int, queue: ApprovalQueue = _TOKEN_QUEUE) -> int:
        """Returns the number of machines awaiting approval in one of a domain's queues."""
        return _prune_and_count(self._pending_expiries.get((domain, queue), {}), now_ms)

    def list_undecided(self) -> dict[str, list[str]]:
        """Returns, by domain, the subjects of the enrollments that are pending or have expired while pending."""
        subjects: dict[str, list[str]] = {}
        for key in self._queues:
            subjects.setdefault(key.domain, []).append(key.subject)
        return subjects

    def _update_counts(self, key: Key) -> None:
        """Updates the index after a join token or an enrollment has changed."""
        winner = self._state.winner(key)
        if winner is None:
            return
        if key.aspect == JOIN_TOKEN:
            token = winner.body_as(JOIN_TOKEN)
            is_active = not (tokens.is_used_up(token) or token.revoked)
            expire_time = token.spec.expire_time
            expiries = self._token_expiries.setdefault(key.domain, {})
        else:
            record = winner.body_as(ENROLLMENT)
            is_active, expire_time = record.stage == int(EnrollmentStage.PENDING), record.expire_time
            if previous_queue := self._queues.pop(key, None):
                self._pending_expiries[key.domain, previous_queue].pop(key.subject, None)
            if not is_active:
                return
            queue = self._queues[key] = select_queue(record)
            expiries = self._pending_expiries.setdefault((key.domain, queue), {})
        if is_active:
            expiries[key.subject] = expire_time.ToMilliseconds()
        else:
            expiries.pop(key.subject, None)


def _prune_and_count(expiries: dict[str, int], now_ms: int) -> int:
    """Removes expired entries and returns how many remain."""
    for subject in [subject for subject, expiry_ms in expiries.items() if expiry_ms <= now_ms]:
        del expiries[subject]
    return len(expiries)
