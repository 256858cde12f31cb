"""Decides which node a TPM belongs to, and whether to admit it, reject it or hold it for approval.

The TPM has already proved possession of its keys. Each TPM has its own enrollment, so two TPMs that claim the same node
cannot overwrite each other's requests, and an approval always applies to one specific endorsement key.
"""

from collections.abc import Callable, Mapping, Sequence
from copy import deepcopy
from dataclasses import dataclass
from typing import NamedTuple

from controller.fleet.attestation.bindings import binding_if_active, former_keys, read_binding_record
from controller.fleet.commands.targets import delivering_controller
from controller.fleet.domain_rules import find_domain_requiring_hardware_keys
from controller.fleet.enrollment import tokens
from controller.fleet.enrollment.enrollments import (
    COLLECTION,
    ENROLLMENT_TTL_MS,
    Record,
    check_not_reserved,
    name_taken_error,
    read_issued_certificate,
    tpm_enrollment_subject,
)
from controller.fleet.enrollment.errors import EnrollmentRejected
from controller.fleet.enrollment.hardware import ManufacturerVerdict, admits_tpms, find_listing, trusts_root
from controller.fleet.enrollment.stages import EnrollmentStage, evaluate_stage
from controller.fleet.enrollment.trust_chain import get_latest_bound_quote
from controller.fleet.revocation.entries import Revocations
from controller.fleet.revocation.nodes import certificate_owner, is_node_revoked
from controller.fleet.state_view import (
    StateView,
    exists,
    find_node_placement,
    get_authority_table,
    get_subject_domains,
    timestamp,
)
from federation.events.aspects import (
    AGENT_KEY,
    ATTESTATION,
    ENROLLMENT,
    JOIN_TOKEN,
    LIFECYCLE,
    TPM_BINDING,
    TRUST_CHAIN,
)
from souverix.v1 import enrollment_pb2, lifecycle_pb2, node_pb2, tpm_pb2

_OUT_OF_SERVICE_PHASES = (lifecycle_pb2.LIFECYCLE_PHASE_DECOMMISSIONING, lifecycle_pb2.LIFECYCLE_PHASE_RETIRED)

#: The cases in which a node re-enrolls with the TPM that it is already bound to.
SAME_TPM = (tpm_pb2.TPM_CASE_CLEARED, tpm_pb2.TPM_CASE_REINSTALLED, tpm_pb2.TPM_CASE_SAME)

#: Why an unlisted TPM needs approval. In the first three cases, an operator must identify the requesting machine.
_UNLISTED_REASONS = {
    tpm_pb2.TPM_CASE_MOVE: (
        "the endorsement key is not registered, and the request could come from a clone of the node's disk"
    ),
    tpm_pb2.TPM_CASE_REPLACED: (
        "the node's disk is paired with a different TPM: either the TPM was replaced or the disk was cloned"
    ),
    tpm_pb2.TPM_CASE_OTHER_MACHINE: (
        "the endorsement key is not registered, and this machine would replace the node's previous hardware"
    ),
    tpm_pb2.TPM_CASE_NEW: "the endorsement key is not registered",
}

_CLONE_REASON = "the machine has a clone of the node's disk: the original node was still active after this request"


class TpmApplicant(NamedTuple):
    """A TPM that has proved possession of its keys. Keys are encoded as in `TpmBinding`."""

    #: Maps each endorsement key fingerprint to the result of verifying its certificate.
    manufacturers: Mapping[str, ManufacturerVerdict]
    attestation_key: bytes
    tls_key: bytes
    secrets_key: bytes
    #: The requested node name, or an empty string.
    node: str
    #: Whether the request was also signed with a key from that node's disk.
    has_disk_key: bool
    token: tokens.PresentedToken | None
    source: str
    agent_instance_id: str


@dataclass(frozen=True, slots=True)
class TpmJoinContext:
    """The controller settings and local state that a TPM join decision depends on."""

    domain: str
    revocations: Revocations
    #: Whether a token without a node name admits machines without approval (`agents.enrollment`).
    is_open: bool
    #: Returns whether an endorsement key list reserves a node name.
    lists_node: Callable[[str], bool]
    #: Given a node, a time (ms since the epoch) and agent instance IDs, returns whether any other agent instance has
    #: been seen on the node since that time.
    was_seen_since: Callable[[str, int, Sequence[str]], bool]


class TpmJoinDecision(NamedTuple):
    """The records to write for a TPM's enrollment request."""

    #: The enrollment record, PENDING or ISSUED. The caller adds the certificate to a newly issued record.
    record: Record
    #: The domain that contains the node, or in which to create it.
    domain: str
    #: The spec to use if the node has to be created.
    node_spec: node_pb2.NodeSpec
    #: The new binding, or None if the TPM awaits approval or its keys are already bound.
    binding: tpm_pb2.TpmBinding | None
    #: The updated token record, or None if it is unchanged.
    token: tokens.Record | None


class TpmJoinEvaluator:
    """Evaluates one TPM enrollment request. Both construction and evaluation can raise `EnrollmentRejected`."""

    def __init__(self, state_view: StateView, context: TpmJoinContext, applicant: TpmApplicant, now_ms: int) -> None:
        self._state_view, self._context, self._applicant, self._now_ms = state_view, context, applicant, now_ms
        self._allowlist_entries = {
            key: entry for key in applicant.manufacturers if (entry := find_listing(state_view, context.domain, key))
        }
        self._records = {
            key: record
            for key in applicant.manufacturers
            if (record := ENROLLMENT.read(state_view, context.domain, tpm_enrollment_subject(key))) is not None
            and record.tpm.endorsement_key == key
        }
        self._token = self._validate_token()
        self._has_node_token = self._token is not None and bool(self._token.spec.node)
        self._node = self._resolve_node_name()
        self._subject = f"nodes/{self._node}"
        self._placement = find_node_placement(state_view, self._subject, context.domain)
        if self._placement is not None:
            self._domain = self._placement.domain
            # A domain's allowlist cannot admit TPMs for nodes outside that domain's subtree.
            self._allowlist_entries = {
                key: listing
                for key, listing in self._allowlist_entries.items()
                if get_authority_table(state_view).is_within(self._domain, listing.domain)
            }
        else:
            self._domain = next((listing.domain for listing in self._allowlist_entries.values()), context.domain)
        self._binding_record = TPM_BINDING.read(state_view, self._domain, self._subject)
        self._active_binding = binding_if_active(self._binding_record)
        self._endorsement_key = max(applicant.manufacturers, key=self._rank_key)
        manufacturer = applicant.manufacturers[self._endorsement_key]
        # The manufacturer was looked up in the allowlist entry's domain, which can differ from the node's domain.
        if manufacturer.id and not trusts_root(state_view, self._domain, manufacturer.root):
            manufacturer = ManufacturerVerdict(error=f"the certificate's root CA is not trusted in {self._domain}")
        self._manufacturer = manufacturer
        self._existing_record = self._records.get(self._endorsement_key)
        self._case = self._find_case()
        self._unfinished_request = self._find_unfinished_request()

    def decide(self) -> TpmJoinDecision:
        """Runs the join checks and returns the records to write."""
        self._check_in_service()
        self._check_not_revoked()
        self._check_name_still_free()
        listing = self._allowlist_entries.get(self._endorsement_key)
        token = self._token and tokens.record_use(self._token, self._node, self._now_ms)
        binding = None
        if self._existing_record is not None and self._is_repeated(self._existing_record):
            record = deepcopy(self._existing_record)
        elif self._is_approved_clone():
            record = self._build_record(_CLONE_REASON)
            record.tpm.case = tpm_pb2.TPM_CASE_CLONE
        elif self._unfinished_request is not None and self._unfinished_request.stage == int(EnrollmentStage.APPROVED):
            record = deepcopy(self._unfinished_request)
            record.stage = enrollment_pb2.ENROLLMENT_STAGE_ISSUED
            binding = self._build_binding(record.decide_principal)
        else:
            self._check_not_rejected()
            wait_reason = self._wait_reason()
            record = self._build_pending_record(wait_reason) if wait_reason else self._build_record("")
            binding = None if wait_reason else self._build_binding("")
        # Do not merge the node specs from the allowlist and the token: their combined tags could select a policy that
        # neither author may read.
        node_spec = listing.node_spec if listing else record.node_spec
        return TpmJoinDecision(record, self._domain, node_spec, binding, token)

    def _validate_token(self) -> tokens.Record | None:
        """Returns the presented token's record, or None if there is no token or this TPM has already used it."""
        presented_token = self._applicant.token
        if presented_token is None or any(record.token == presented_token.id for record in self._records.values()):
            return None
        kind = enrollment_pb2.ENROLLMENT_KIND_NODE
        token = tokens.authenticate_token(self._state_view, presented_token, self._context.domain, kind)
        if tokens.is_used_up(token):
            raise tokens.used_up_error(token, presented_token)
        tokens.check_active(token, presented_token, self._now_ms)
        return token

    def _resolve_node_name(self) -> str:
        """Returns the node ID for this TPM. All sources must agree, so that one TPM never becomes two nodes."""
        applicant, records = self._applicant, self._records.values()
        claims = {listing.node: "is registered for" for listing in self._allowlist_entries.values()}
        for node in (*(record.tpm.node for record in records), applicant.node):
            if node and self._is_bound_to(node):
                claims[node] = "is bound to"
        if applicant.has_disk_key:
            claims.setdefault(applicant.node, "is paired with the disk of")
        if self._token is not None and self._token.spec.node:
            claims.setdefault(self._token.spec.node, "presented a token for")
        if len(claims) > 1:
            raise EnrollmentRejected(
                "TPM_NODE_MISMATCH",
                "a TPM can belong to only one node, but this TPM "
                f"{' and '.join(f'{claim} {node}' for node, claim in claims.items())}; correct the "
                "endorsement key list, or release the TPM with replace-hardware or by retiring its "
                "node",
            )
        pending_names = [record.tpm.node for record in records if self._is_unfinished(record) and not self._token]
        node = next(iter((*claims, *pending_names)), applicant.node or f"node-{min(applicant.manufacturers)[:12]}")
        check_not_reserved(node)
        return node

    def _is_bound_to(self, node: str) -> bool:
        """Returns whether the TPM is bound to `node` and that node is not retired."""
        state_view, subject = self._state_view, f"nodes/{node}"
        placement = find_node_placement(state_view, subject, self._context.domain)
        binding = read_binding_record(state_view, node, self._context.domain)
        if placement is None or binding is None or not exists(state_view, placement.domain, subject):
            return False
        lifecycle = LIFECYCLE.read(state_view, placement.domain, subject)
        return binding.endorsement_key in self._applicant.manufacturers and not (
            lifecycle is not None and lifecycle.phase == lifecycle_pb2.LIFECYCLE_PHASE_RETIRED
        )

    def _rank_key(self, key: str) -> tuple[bool, ...]:
        """Returns a sort key for choosing which of the TPM's endorsement keys to bind.

        Only the highest-ranked key is bound, because an attacker could present a forged key alongside a genuine key.
        """
        is_bound = self._active_binding is not None and self._active_binding.endorsement_key == key
        has_manufacturer = bool(self._applicant.manufacturers[key].id)
        return key in self._allowlist_entries, is_bound, key in self._records, has_manufacturer

    def _find_case(self) -> tpm_pb2.TpmCase:
        """Classifies the enrollment scenario, such as a new machine, a reinstall or a replaced TPM."""
        state_view, has_disk_key = self._state_view, self._applicant.has_disk_key
        pinned_key = AGENT_KEY.read(state_view, self._domain, self._subject)
        if self._active_binding is not None and self._active_binding.endorsement_key in self._applicant.manufacturers:
            if self._has_bound_keys():
                return tpm_pb2.TPM_CASE_SAME
            if pinned_key is None or not pinned_key.public_key:
                # Enrolling twice in a row must not clear the attention item raised by the first enrollment.
                return self._active_binding.case if self._active_binding.case in SAME_TPM else tpm_pb2.TPM_CASE_SAME
            return tpm_pb2.TPM_CASE_CLEARED if has_disk_key else tpm_pb2.TPM_CASE_REINSTALLED
        if has_disk_key:
            return tpm_pb2.TPM_CASE_MOVE if self._active_binding is None else tpm_pb2.TPM_CASE_REPLACED
        had_keys = (
            self._binding_record is not None
            or pinned_key is not None
            or read_issued_certificate(state_view, self._context.domain, self._node)
        )
        return tpm_pb2.TPM_CASE_OTHER_MACHINE if had_keys else tpm_pb2.TPM_CASE_NEW

    def _is_unfinished(self, record: Record) -> bool:
        return evaluate_stage(record, self._now_ms) in (EnrollmentStage.PENDING, EnrollmentStage.APPROVED)

    def _find_unfinished_request(self) -> Record | None:
        """Returns this TPM's unfinished enrollment request, or None if there is none.

        An approval applies to one node and one enrollment scenario (`TpmCase`), so a request for a different node or
        scenario is ignored.
        """
        existing_record = self._existing_record
        if existing_record is None or self._token is not None or not self._is_unfinished(existing_record):
            return None
        equivalent_cases = (SAME_TPM, (tpm_pb2.TPM_CASE_REPLACED, tpm_pb2.TPM_CASE_CLONE), (self._case,))
        is_equivalent = any(self._case in cases and existing_record.tpm.case in cases for cases in equivalent_cases)
        return existing_record if is_equivalent and existing_record.tpm.node == self._node else None

    def _has_bound_keys(self) -> bool:
        binding, applicant = self._active_binding, self._applicant
        keys = (applicant.attestation_key, applicant.tls_key, applicant.secrets_key)
        return binding is not None and keys == (binding.attestation_key, binding.tls_key, binding.secrets_key)

    def _is_repeated(self, existing_record: Record) -> bool:
        """Returns whether these keys are already bound and the request adds no new evidence."""
        binding = self._active_binding
        return (
            binding is not None
            and self._token is None
            and existing_record.stage == int(EnrollmentStage.ISSUED)
            and binding.endorsement_key == self._endorsement_key
            and self._has_bound_keys()
            and bool(binding.evidence or not self._evidence(""))
        )

    def _check_in_service(self) -> None:
        """Raises `EnrollmentRejected` if the node is out of service, is a relay, or belongs to another controller.

        That includes a controller that has not joined yet.
        """
        state_view, node, domain, table = (
            self._state_view,
            self._node,
            self._domain,
            get_authority_table(self._state_view),
        )
        lifecycle = LIFECYCLE.read(state_view, domain, self._subject)
        if delivering_controller(table, domain) != delivering_controller(table, self._context.domain):
            problem = f"belongs to domain {domain}; point the machine at that domain's controller"
        elif awaiting_domain := table.find_awaiting_domain(domain):
            problem = (
                f"belongs to domain {awaiting_domain}, which awaits its controller; point the machine at that "
                "controller once it has joined"
            )
        elif get_subject_domains(state_view, self._subject) and not exists(state_view, domain, self._subject):
            problem = "was deleted, and node IDs cannot be reused; register the TPM under a new name"
        elif lifecycle is not None and lifecycle.phase in _OUT_OF_SERVICE_PHASES:
            problem = "is decommissioning or retired; once it is retired, register the TPM under a new name"
        elif certificate_owner(state_view, domain, self._subject)[0] != f"node:{node}":
            problem = "is a relay, and relays must store their TLS key in a file; enroll it with a token"
        else:
            return
        raise EnrollmentRejected("TPM_NODE_UNAVAILABLE", f"{node} {problem}", subject=self._subject)

    def _check_not_revoked(self) -> None:
        """Rejects the request if the node was revoked after an operator last authorised its machine."""
        state_view, context, node = self._state_view, self._context, self._node
        chain = TRUST_CHAIN.read(state_view, self._domain, self._subject)
        token_enrollment = ENROLLMENT.read(state_view, context.domain, f"{COLLECTION}/{node}")
        authorization_times = [self._unfinished_request.request_time] if self._unfinished_request else []
        if self._active_binding is not None:
            authorization_times.append(self._active_binding.admit_time)
        else:
            authorization_times += [self._binding_record.time] if self._binding_record else []
            authorization_times += [chain.lineage_start_time] if chain else []
            authorization_times += (
                [token_enrollment.request_time] if token_enrollment and token_enrollment.certificate else []
            )
        authorized_ms = max((time.ToMilliseconds() for time in authorization_times), default=0)
        authorized_ms = self._now_ms if self._has_node_token else authorized_ms
        # A node that moved to this domain may have certificates issued by its previous domain.
        issuers = {context.domain, (chain.issuer_domain if chain else "") or context.domain}
        is_chain_current = chain is not None and chain.validate_time.ToMilliseconds() >= authorized_ms
        if any(
            context.revocations.has_revoked_since(issuer, f"node:{node}", authorized_ms)
            or (is_chain_current and is_node_revoked(state_view, issuer, self._subject, chain))
            for issuer in issuers
        ):
            raise EnrollmentRejected(
                "TPM_NODE_REVOKED",
                f"a certificate for {node} was revoked, so the node cannot enroll with its TPM alone; "
                "if you trust this machine, create a token with `souverixctl create token --node "
                f"{node}`",
                subject=self._subject,
            )

    def _check_name_still_free(self) -> None:
        """Rejects a pending TPM if an operator has since created or reserved the node name that the TPM requested."""
        state_view, context, node = self._state_view, self._context, self._node
        if (
            self._unfinished_request is None
            or self._case != tpm_pb2.TPM_CASE_NEW
            or self._endorsement_key in self._allowlist_entries
        ):
            return
        token = JOIN_TOKEN.read(state_view, context.domain, f"{tokens.COLLECTION}/{self._unfinished_request.token}")
        has_node_token = token is not None and token.spec.node == node
        if not has_node_token and (self._placement is not None or context.lists_node(node)):
            raise name_taken_error(node)

    def _check_not_rejected(self) -> None:
        """Rejects a TPM that an operator has rejected, until the original request expires or the TPM presents a new
        token.
        """
        for record in self._records.values() if self._token is None else ():
            is_recent = self._now_ms < record.expire_time.ToMilliseconds()
            if is_recent and record.stage == int(EnrollmentStage.REJECTED):
                raise EnrollmentRejected(
                    "ENROLLMENT_REJECTED",
                    f"{record.decide_principal} rejected this TPM: {record.reason}",
                    subject=self._subject,
                )

    def _wait_reason(self) -> str:
        """Returns why the TPM needs operator approval, or an empty string if it can be admitted immediately."""
        case, binding, is_allowlisted = (
            self._case,
            self._active_binding,
            self._endorsement_key in self._allowlist_entries,
        )
        if self._unfinished_request is not None and self._unfinished_request.tpm.needs_approval:
            return self._unfinished_request.tpm.wait_reason
        if not (self._has_node_token or is_allowlisted or self._unfinished_request):
            self._check_request_allowed()
        if self._token is not None and self._token.spec.needs_approval:
            return "the token requires approval"
        is_open_enrollment = self._token is not None and case == tpm_pb2.TPM_CASE_NEW and self._context.is_open
        if self._has_node_token or is_open_enrollment:
            return self._hardware_key_wait_reason()
        if binding is not None and case in SAME_TPM:
            # New keys reset counter tracking, so a clone could re-enroll to hide the regression and lock out the real
            # node.
            quote = get_latest_bound_quote(binding, ATTESTATION.read(self._state_view, self._domain, self._subject))
            if quote is not None and quote.HasField("counter_regression"):
                return "the TPM's counters went backwards, so the request could come from a cloned TPM"
            was_allowlisted = binding.evidence == tpm_pb2.TPM_EVIDENCE_LISTED
            return (
                "the endorsement key is no longer registered"
                if was_allowlisted and not is_allowlisted
                else self._hardware_key_wait_reason()
            )
        return self._listed_key_wait_reason() if is_allowlisted else _UNLISTED_REASONS[case]

    def _check_request_allowed(self) -> None:
        """Rejects a TPM if the domain does not accept TPM requests or the requested name belongs to another machine."""
        state_view, context, node = self._state_view, self._context, self._node
        if self._applicant.has_disk_key or self._case in SAME_TPM or self._awaits_hardware():
            return
        if self._token is None and not admits_tpms(state_view, context.domain):
            raise EnrollmentRejected(
                "TPM_UNKNOWN",
                f"domain {context.domain} has no registered endorsement keys or trusted TPM "
                f"manufacturers; register endorsement key {self._endorsement_key}, or enroll the machine with a "
                "token",
                domain=context.domain,
            )
        token_enrollment = ENROLLMENT.read(state_view, context.domain, f"{COLLECTION}/{node}")
        is_enrolling = token_enrollment is not None and (
            token_enrollment.certificate or self._is_unfinished(token_enrollment)
        )
        if self._placement is not None or is_enrolling or context.lists_node(node):
            raise name_taken_error(node)

    def _awaits_hardware(self) -> bool:
        """Returns whether an operator has released the node's keys and no replacement machine has enrolled yet."""
        pinned_key = AGENT_KEY.read(self._state_view, self._domain, self._subject)
        is_released = self._binding_record is not None if pinned_key is None else not pinned_key.public_key
        return self._active_binding is None and is_released

    def _hardware_key_wait_reason(self) -> str:
        """Returns why approval is needed if the domain requires hardware keys and the TPM is unverified, or an
        empty string.
        """
        if self._evidence("") or not find_domain_requiring_hardware_keys(self._state_view, self._domain):
            return ""
        return (
            f"{self._domain} requires hardware keys, but this TPM is neither registered nor certified "
            "by a trusted manufacturer"
        )

    def _listed_key_wait_reason(self) -> str:
        """Returns why an allowlisted TPM still needs approval, or an empty string if it does not."""
        released_keys = self._binding_record.former_endorsement_keys if self._binding_record is not None else ()
        if any(key in released_keys for key in self._applicant.manufacturers):
            return "the endorsement key is registered, but this TPM was previously released from the node"
        if self._active_binding is not None:
            current_listing = find_listing(
                self._state_view, self._context.domain, self._active_binding.endorsement_key, include_unsupported=True
            )
            if current_listing is not None and current_listing.node == self._node:
                return "the endorsement key is registered, but the node's current TPM is also still registered"
        elif self._case == tpm_pb2.TPM_CASE_OTHER_MACHINE and not self._awaits_hardware():
            return (
                "the endorsement key is registered, but this machine has not proved that it has the "
                "node's existing software keys"
            )
        return ""

    def _build_pending_record(self, reason: str) -> Record:
        """Returns the record for a TPM that awaits approval.

        A retry changes the record only if it reveals a clone, or if the TPM's manufacturer has become trusted.
        """
        if self._unfinished_request is None:
            return self._build_record(reason)
        record = deepcopy(self._unfinished_request)
        if self._manufacturer.id and not record.tpm.manufacturer:
            record.tpm.manufacturer, record.tpm.manufacturer_error = self._manufacturer.id, ""
        if self._is_clone(record):
            record.tpm.case, record.tpm.wait_reason = tpm_pb2.TPM_CASE_CLONE, _CLONE_REASON
        return record

    def _is_clone(self, request: Record) -> bool:
        """Returns whether the request comes from a cloned disk, as shown by the original node still being active."""
        # Exclude the requesting agent instances: if a TPM is replaced under a running agent, the agent's old connection
        # stays active.
        instance_ids = (request.tpm.agent_instance_id, self._applicant.agent_instance_id)
        return self._case == tpm_pb2.TPM_CASE_REPLACED and self._context.was_seen_since(
            self._node, request.request_time.ToMilliseconds(), instance_ids
        )

    def _is_approved_clone(self) -> bool:
        """Returns whether an approved request has turned out to come from a clone.

        A clone's first request looks like a TPM replacement. Approving it must not lock out the original node.
        """
        request = self._unfinished_request
        return (
            request is not None
            and request.stage == int(EnrollmentStage.APPROVED)
            and not request.tpm.needs_approval
            and self._is_clone(request)
        )

    def _build_record(self, wait_reason: str) -> Record:
        applicant = self._applicant
        earlier_token = self._existing_record.token if self._existing_record is not None else ""
        return Record(
            kind=enrollment_pb2.ENROLLMENT_KIND_NODE,
            token=applicant.token.id if applicant.token is not None else earlier_token,
            node_spec=tokens.build_token_node_spec(self._token) if self._token else None,
            source=applicant.source,
            request_time=timestamp(self._now_ms),
            expire_time=timestamp(self._now_ms + ENROLLMENT_TTL_MS),
            stage=EnrollmentStage.PENDING if wait_reason else EnrollmentStage.ISSUED,  # type: ignore[arg-type]
            tpm=tpm_pb2.TpmRequest(
                node=self._node,
                endorsement_key=self._endorsement_key,
                manufacturer=self._manufacturer.id,
                manufacturer_error=self._manufacturer.error,
                case=self._case,
                wait_reason=wait_reason,
                agent_instance_id=applicant.agent_instance_id,
                needs_approval=self._token is not None and self._token.spec.needs_approval,
            ),
        )

    def _get_effective_approver(self, approver: str) -> str:
        """Returns `approver` if set, or else the user who approved the current binding to the same TPM.

        An approval also covers new keys in the same TPM.
        """
        binding = self._active_binding
        is_same_tpm = binding is not None and binding.endorsement_key == self._endorsement_key
        return approver or (binding.approve_principal if binding and is_same_tpm else "")

    def _evidence(self, approver: str) -> tpm_pb2.TpmEvidence:
        """Returns the strongest available evidence that the TPM is genuine."""
        if self._endorsement_key in self._allowlist_entries:
            return tpm_pb2.TPM_EVIDENCE_LISTED
        if self._manufacturer.id:
            return tpm_pb2.TPM_EVIDENCE_MANUFACTURER
        if self._get_effective_approver(approver):
            return tpm_pb2.TPM_EVIDENCE_APPROVED
        return tpm_pb2.TPM_EVIDENCE_UNSPECIFIED

    def _build_binding(self, approver: str) -> tpm_pb2.TpmBinding:
        applicant, now = self._applicant, timestamp(self._now_ms)
        keeps_admit_time = self._case in SAME_TPM and not (self._has_node_token or self._unfinished_request)
        return tpm_pb2.TpmBinding(
            endorsement_key=self._endorsement_key,
            other_endorsement_keys=[key for key in applicant.manufacturers if key != self._endorsement_key],
            evidence=self._evidence(approver),
            manufacturer=self._manufacturer.id,
            manufacturer_root=self._manufacturer.root,
            manufacturer_error=self._manufacturer.error,
            approve_principal=self._get_effective_approver(approver),
            attestation_key=applicant.attestation_key,
            tls_key=applicant.tls_key,
            secrets_key=applicant.secrets_key,
            time=now,
            admit_time=self._active_binding.admit_time if self._active_binding and keeps_admit_time else now,
            former_endorsement_keys=[
                key for key in former_keys(self._binding_record) if key not in applicant.manufacturers
            ],
            case=self._case,
        )
