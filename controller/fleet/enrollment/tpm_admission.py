"""Decides about a TPM that has proved its keys: which node it is, and whether it is admitted, waits or is refused.

Each TPM has an enrollment of its own. So two TPMs that claim one node cannot displace each other's request, and an
approval is always that of one endorsement key.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from copy import deepcopy
from dataclasses import dataclass
from typing import NamedTuple

from controller.fleet.attestation.bindings import (
    binding_if_active,
    former_keys,
    read_binding_record,
)
from controller.fleet.commands.targets import delivering_controller
from controller.fleet.domain_rules import demanding_domain
from controller.fleet.enrollment import tokens
from controller.fleet.enrollment.enrollments import (
    COLLECTION,
    ENROLLMENT_TTL_MS,
    Record,
    certificate_of,
    check_not_reserved,
    name_taken,
    subject_of_tpm,
)
from controller.fleet.enrollment.errors import EnrollmentRefused
from controller.fleet.enrollment.hardware import Manufacturer, admits_tpms, listed, trusts_root
from controller.fleet.enrollment.stages import Stage, stage_at
from controller.fleet.enrollment.trust_chain import quote_by
from controller.fleet.facts import Facts, authority_in, domains_of, exists, home_of, timestamp
from controller.fleet.revocation.entries import Revocations
from controller.fleet.revocation.nodes import certificate_owner, is_node_revoked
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

_LEAVING = (lifecycle_pb2.LIFECYCLE_PHASE_DECOMMISSIONING, lifecycle_pb2.LIFECYCLE_PHASE_RETIRED)

#: The cases in which the node has the TPM that it had.
SAME_TPM = (tpm_pb2.TPM_CASE_CLEARED, tpm_pb2.TPM_CASE_REINSTALLED, tpm_pb2.TPM_CASE_SAME)

#: Why a TPM waits that no list names. For the first three, a person must find out which machine asks.
_UNLISTED = {
    tpm_pb2.TPM_CASE_MOVE: "it is on no list, and a copy of the node's disk could ask the same",
    tpm_pb2.TPM_CASE_REPLACED: "the node's disk has another TPM: that was replaced, or the disk was copied",
    tpm_pb2.TPM_CASE_OTHER_MACHINE: "it is on no list, and would take the place of the node's former hardware",
    tpm_pb2.TPM_CASE_NEW: "it is on no list",
}

_COPIED = "it has a copy of the node's disk: the node itself was heard afterwards"


class Applicant(NamedTuple):
    """A TPM whose proof is verified. The keys have the forms of `TpmBinding`."""

    #: By the fingerprint of each endorsement key, its trusted manufacturer, if it has one.
    manufacturers: Mapping[str, Manufacturer | None]
    attestation_key: bytes
    tls_key: bytes
    secrets_key: bytes
    #: The name that it asks for, or "".
    node: str
    #: Whether it has signed with a key on the disk of that node.
    has_disk: bool
    token: tokens.PresentedToken | None
    source: str
    run: str


@dataclass(frozen=True, slots=True)
class Site:
    """What a controller knows beside the facts of the node."""

    domain: str
    revocations: Revocations
    #: Whether a token without a node name admits machines without approval (`agents.enrollment`).
    is_open: bool
    #: Tells whether a list names a node.
    lists_node: Callable[[str], bool]
    #: Tells whether a node was heard after a time (ms since the epoch), from none of some agent processes.
    is_heard: Callable[[str, int, Sequence[str]], bool]


class Verdict(NamedTuple):
    """What to write."""

    #: The enrollment, PENDING or ISSUED. A new one lacks its certificate.
    record: Record
    #: Where the node lives, or is created.
    domain: str
    #: The node's spec, if the node is created.
    node_spec: node_pb2.NodeSpec
    #: None: the TPM waits, or these keys are bound already.
    binding: tpm_pb2.TpmBinding | None
    #: The token's new record. None: unchanged.
    token: tokens.Record | None


class TpmAdmission:
    """One decision. The constructor and `verdict` raise `EnrollmentRefused`."""

    def __init__(self, facts: Facts, site: Site, applicant: Applicant, now_ms: int) -> None:
        self._facts, self._site, self._applicant, self._now_ms = facts, site, applicant, now_ms
        self._listings = {
            key: each
            for key in applicant.manufacturers
            if (each := listed(facts, site.domain, key))
        }
        self._records = {
            key: record
            for key in applicant.manufacturers
            if (record := ENROLLMENT.read(facts, site.domain, subject_of_tpm(key))) is not None
            and record.tpm.endorsement_key == key
        }
        self._token = self._new_token()
        self._is_named = self._token is not None and bool(self._token.spec.node)
        self._node = self._name()
        self._subject = f"nodes/{self._node}"
        self._home = home_of(facts, self._subject, site.domain)
        if self._home is not None:
            self._domain = self._home.domain
            # Who writes a list has no say about the nodes of other domains.
            self._listings = {
                key: each
                for key, each in self._listings.items()
                if authority_in(facts).is_within(self._domain, each.domain)
            }
        else:
            self._domain = next((each.domain for each in self._listings.values()), site.domain)
        self._recorded = TPM_BINDING.read(facts, self._domain, self._subject)
        self._bound = binding_if_active(self._recorded)
        self._key = max(applicant.manufacturers, key=self._standing)
        manufacturer = applicant.manufacturers[self._key]
        # It was found for the domain of an entry, which may not be the node's.
        self._manufacturer = (
            manufacturer
            if manufacturer and trusts_root(facts, self._domain, manufacturer.root)
            else Manufacturer("", "")
        )
        self._earlier = self._records.get(self._key)
        self._case = self._find_case()
        self._open = self._open_request()

    def verdict(self) -> Verdict:
        """Returns what to write."""
        self._check_in_service()
        self._check_not_revoked()
        self._check_name_still_free()
        listing = self._listings.get(self._key)
        token = self._token and tokens.used(self._token, self._node, self._now_ms)
        binding = None
        if self._earlier is not None and self._is_repeated(self._earlier):
            record = deepcopy(self._earlier)
        elif self._is_approved_clone():
            record = self._record(_COPIED)
            record.tpm.case = tpm_pb2.TPM_CASE_CLONE
        elif self._open is not None and self._open.stage == int(Stage.APPROVED):
            record = deepcopy(self._open)
            record.stage = enrollment_pb2.ENROLLMENT_STAGE_ISSUED
            binding = self._binding(record.decide_principal)
        else:
            self._check_not_rejected()
            wait_reason = self._wait_reason()
            record = self._waiting(wait_reason) if wait_reason else self._record("")
            binding = None if wait_reason else self._binding("")
        # The two specs are not merged: together, their tags could select a policy that neither author may read.
        node_spec = listing.node_spec if listing else record.node_spec
        return Verdict(record, self._domain, node_spec, binding, token)

    def _new_token(self) -> tokens.Record | None:
        """Returns the presented token. None also if this TPM has used it: a token admits a TPM once."""
        presented = self._applicant.token
        if presented is None or any(each.token == presented.id for each in self._records.values()):
            return None
        kind = enrollment_pb2.ENROLLMENT_KIND_NODE
        token = tokens.required_record(self._facts, presented, self._site.domain, kind)
        if tokens.is_used_up(token):
            raise tokens.used_up(token, presented)
        tokens.check_open(token, presented, self._now_ms)
        return token

    def _name(self) -> str:
        """Returns the id of the node. All that have a say must agree, so that one TPM is never two nodes."""
        applicant, records = self._applicant, self._records.values()
        said = {each.node: "a list names it" for each in self._listings.values()}
        for node in (*(each.tpm.node for each in records), applicant.node):
            if node and self._holds(node):
                said[node] = "it holds the keys of"
        if applicant.has_disk:
            said.setdefault(applicant.node, "its disk is that of")
        if self._token is not None and self._token.spec.node:
            said.setdefault(self._token.spec.node, "its token is for")
        if len(said) > 1:
            raise EnrollmentRefused(
                "TPM_NODE_MISMATCH",
                f"a TPM belongs to one node, but {', and '.join(f'{by} {node}' for node, by in said.items())}; "
                "correct the list, or give the TPM up by replace-hardware or by retiring its node",
            )
        asked = [each.tpm.node for each in records if self._is_open(each) and not self._token]
        node = next(
            iter((*said, *asked)), applicant.node or f"node-{min(applicant.manufacturers)[:12]}"
        )
        check_not_reserved(node)
        return node

    def _holds(self, node: str) -> bool:
        """Tells whether the TPM is bound to a node that is not retired."""
        facts, subject = self._facts, f"nodes/{node}"
        home = home_of(facts, subject, self._site.domain)
        binding = read_binding_record(facts, node, self._site.domain)
        if home is None or binding is None or not exists(facts, home.domain, subject):
            return False
        lifecycle = LIFECYCLE.read(facts, home.domain, subject)
        return binding.endorsement_key in self._applicant.manufacturers and not (
            lifecycle is not None and lifecycle.phase == lifecycle_pb2.LIFECYCLE_PHASE_RETIRED
        )

    def _standing(self, key: str) -> tuple[bool, ...]:
        """Ranks the endorsement keys. Only the best is bound: a real TPM could bring a made-up one along."""
        is_bound = self._bound is not None and self._bound.endorsement_key == key
        has_manufacturer = bool(self._applicant.manufacturers[key])
        return key in self._listings, is_bound, key in self._records, has_manufacturer

    def _find_case(self) -> tpm_pb2.TpmCase:
        facts, has_disk = self._facts, self._applicant.has_disk
        pin = AGENT_KEY.read(facts, self._domain, self._subject)
        if self._bound is not None and self._bound.endorsement_key in self._applicant.manufacturers:
            if self._has_bound_keys():
                return tpm_pb2.TPM_CASE_SAME
            if pin is None or not pin.public_key:
                # Enrolling twice in a row must not end the attention item about the first time.
                return self._bound.case if self._bound.case in SAME_TPM else tpm_pb2.TPM_CASE_SAME
            return tpm_pb2.TPM_CASE_CLEARED if has_disk else tpm_pb2.TPM_CASE_REINSTALLED
        if has_disk:
            return tpm_pb2.TPM_CASE_MOVE if self._bound is None else tpm_pb2.TPM_CASE_REPLACED
        had_keys = (
            self._recorded is not None
            or pin is not None
            or certificate_of(facts, self._site.domain, self._node)
        )
        return tpm_pb2.TPM_CASE_OTHER_MACHINE if had_keys else tpm_pb2.TPM_CASE_NEW

    def _is_open(self, record: Record) -> bool:
        return stage_at(record, self._now_ms) in (Stage.PENDING, Stage.APPROVED)

    def _open_request(self) -> Record | None:
        """Returns this TPM's unfinished request, if it still means the same. An approval holds for nothing else."""
        earlier = self._earlier
        if earlier is None or self._token is not None or not self._is_open(earlier):
            return None
        alike = (SAME_TPM, (tpm_pb2.TPM_CASE_REPLACED, tpm_pb2.TPM_CASE_CLONE), (self._case,))
        is_alike = any(self._case in each and earlier.tpm.case in each for each in alike)
        return earlier if is_alike and earlier.tpm.node == self._node else None

    def _has_bound_keys(self) -> bool:
        bound, applicant = self._bound, self._applicant
        keys = (applicant.attestation_key, applicant.tls_key, applicant.secrets_key)
        return bound is not None and keys == (
            bound.attestation_key,
            bound.tls_key,
            bound.secrets_key,
        )

    def _is_repeated(self, earlier: Record) -> bool:
        """Tells whether these keys are bound already, with the best evidence."""
        bound = self._bound
        return (
            bound is not None
            and self._token is None
            and earlier.stage == int(Stage.ISSUED)
            and bound.endorsement_key == self._key
            and self._has_bound_keys()
            and bool(bound.evidence or not self._evidence(""))
        )

    def _check_in_service(self) -> None:
        facts, node, domain, table = (
            self._facts,
            self._node,
            self._domain,
            authority_in(self._facts),
        )
        lifecycle = LIFECYCLE.read(facts, domain, self._subject)
        if delivering_controller(table, domain) != delivering_controller(table, self._site.domain):
            why = f"belongs to domain {domain}; give the machine the addresses of that domain's controller"
        elif domains_of(facts, self._subject) and not exists(facts, domain, self._subject):
            why = "was deleted, and ids are never used again; list the TPM under a new name"
        elif lifecycle is not None and lifecycle.phase in _LEAVING:
            why = "is taken out of service; once it is retired, list the TPM under a new name"
        elif certificate_owner(facts, domain, self._subject)[0] != f"node:{node}":
            why = "is a relay, whose listener needs its key in a file; enroll it with a token"
        else:
            return
        raise EnrollmentRefused("TPM_NODE_UNAVAILABLE", f"{node} {why}", subject=self._subject)

    def _check_not_revoked(self) -> None:
        """Refuses a node that was revoked after a person last decided about its machine."""
        facts, site, node = self._facts, self._site, self._node
        chain = TRUST_CHAIN.read(facts, self._domain, self._subject)
        by_token = ENROLLMENT.read(facts, site.domain, f"{COLLECTION}/{node}")
        times = [self._open.request_time] if self._open else []
        if self._bound is not None:
            times.append(self._bound.admit_time)
        else:
            times += [self._recorded.time] if self._recorded else []
            times += [chain.lineage_start_time] if chain else []
            times += [by_token.request_time] if by_token and by_token.certificate else []
        since_ms = max((each.ToMilliseconds() for each in times), default=0)
        since_ms = self._now_ms if self._is_named else since_ms
        # A node that was moved here has had its certificates from another domain.
        issuers = {site.domain, (chain.issuer_domain if chain else "") or site.domain}
        is_presented = chain is not None and chain.validate_time.ToMilliseconds() >= since_ms
        if any(
            site.revocations.has_revoked_since(each, f"node:{node}", since_ms)
            or (is_presented and is_node_revoked(facts, each, self._subject, chain))
            for each in issuers
        ):
            raise EnrollmentRefused(
                "TPM_NODE_REVOKED",
                f"a certificate of {node} was revoked, so neither its TPM nor a list admits it; if this machine is "
                f"trusted, have a token made for it (souverixctl create token --node {node})",
                subject=self._subject,
            )

    def _check_name_still_free(self) -> None:
        """Rejects a waiting TPM that chose its own name, if an operator has since declared or listed that name."""
        facts, site, node = self._facts, self._site, self._node
        if self._open is None or self._case != tpm_pb2.TPM_CASE_NEW or self._key in self._listings:
            return
        token = JOIN_TOKEN.read(facts, site.domain, f"{tokens.COLLECTION}/{self._open.token}")
        is_named = token is not None and token.spec.node == node
        if not is_named and (self._home is not None or site.lists_node(node)):
            raise name_taken(node)

    def _check_not_rejected(self) -> None:
        """A rejection holds until the request would have expired, unless a new token overrules it."""
        for record in self._records.values() if self._token is None else ():
            is_recent = self._now_ms < record.expire_time.ToMilliseconds()
            if is_recent and record.stage == int(Stage.REJECTED):
                raise EnrollmentRefused(
                    "ENROLLMENT_REJECTED",
                    f"{record.decide_principal} rejected this TPM: {record.reason}",
                    subject=self._subject,
                )

    def _wait_reason(self) -> str:
        """Returns why a person must decide. Empty: the TPM is admitted."""
        case, bound, is_listed = self._case, self._bound, self._key in self._listings
        if self._open is not None and self._open.tpm.needs_approval:
            return self._open.tpm.wait_reason
        if not (self._is_named or is_listed or self._open):
            self._check_may_ask()
        if self._token is not None and self._token.spec.needs_approval:
            return "its token needs approval"
        is_invited = self._token is not None and case == tpm_pb2.TPM_CASE_NEW and self._site.is_open
        if self._is_named or is_invited:
            return self._unmet_demand()
        if bound is not None and case in SAME_TPM:
            # New keys have new counters, so a copy could end the finding and lock the node out.
            quote = quote_by(bound, ATTESTATION.read(self._facts, self._domain, self._subject))
            if quote is not None and quote.HasField("counter_regression"):
                return "its counters have stepped back, so a copy of this TPM could ask the same"
            was_listed = bound.evidence == tpm_pb2.TPM_EVIDENCE_LISTED
            return (
                "it is on no list any more"
                if was_listed and not is_listed
                else self._unmet_demand()
            )
        return self._doubt_about_list() if is_listed else _UNLISTED[case]

    def _check_may_ask(self) -> None:
        """Refuses a TPM that nobody expects, or that asks for a name to which it has no claim."""
        facts, site, node = self._facts, self._site, self._node
        if self._applicant.has_disk or self._case in SAME_TPM or self._awaits_hardware():
            return
        if self._token is None and not admits_tpms(facts, site.domain):
            raise EnrollmentRefused(
                "TPM_UNKNOWN",
                f"domain {site.domain} has no list of endorsement keys and trusts no manufacturer; list the endorsement "
                f"key {self._key}, or give the machine a token",
                domain=site.domain,
            )
        by_token = ENROLLMENT.read(facts, site.domain, f"{COLLECTION}/{node}")
        is_enrolling = by_token is not None and (by_token.certificate or self._is_open(by_token))
        if self._home is not None or is_enrolling or site.lists_node(node):
            raise name_taken(node)

    def _awaits_hardware(self) -> bool:
        """Tells whether a person has given up the node's keys, and no machine has come since."""
        pin = AGENT_KEY.read(self._facts, self._domain, self._subject)
        is_given_up = self._recorded is not None if pin is None else not pin.public_key
        return self._bound is None and is_given_up

    def _unmet_demand(self) -> str:
        if self._evidence("") or not demanding_domain(self._facts, self._domain):
            return ""
        return f"{self._domain} demands hardware keys, and neither a list nor a trusted manufacturer knows this TPM"

    def _doubt_about_list(self) -> str:
        """Returns why the entry of a list is not enough."""
        former = self._recorded.former_endorsement_keys if self._recorded is not None else ()
        if any(key in former for key in self._applicant.manufacturers):
            return "a list names it, but the node has given this TPM up before"
        if self._bound is not None:
            present = listed(self._facts, self._site.domain, self._bound.endorsement_key)
            if present is not None and present.node == self._node:
                return "a list names it, but also the TPM that the node has"
        elif self._case == tpm_pb2.TPM_CASE_OTHER_MACHINE and not self._awaits_hardware():
            return "a list names it, but the node has keys in files, and this machine has not shown them"
        return ""

    def _waiting(self, reason: str) -> Record:
        """Returns the record of a TPM that waits. Asking again changes it only to name a clone."""
        if self._open is None:
            return self._record(reason)
        record = deepcopy(self._open)
        if self._is_clone(record):
            record.tpm.case, record.tpm.wait_reason = tpm_pb2.TPM_CASE_CLONE, _COPIED
        return record

    def _is_clone(self, request: Record) -> bool:
        # An agent whose TPM was replaced while it ran is still heard on its old link.
        runs = (request.tpm.run, self._applicant.run)
        return self._case == tpm_pb2.TPM_CASE_REPLACED and self._site.is_heard(
            self._node, request.request_time.ToMilliseconds(), runs
        )

    def _is_approved_clone(self) -> bool:
        """A copy that asks only once looks like a repair. Its approval must not lock out the node that still runs."""
        request = self._open
        return (
            request is not None
            and request.stage == int(Stage.APPROVED)
            and not request.tpm.needs_approval
            and self._is_clone(request)
        )

    def _record(self, wait_reason: str) -> Record:
        applicant = self._applicant
        earlier_token = self._earlier.token if self._earlier is not None else ""
        return Record(
            kind=enrollment_pb2.ENROLLMENT_KIND_NODE,
            token=applicant.token.id if applicant.token is not None else earlier_token,
            node_spec=tokens.node_spec_of(self._token) if self._token else None,
            source=applicant.source,
            request_time=timestamp(self._now_ms),
            expire_time=timestamp(self._now_ms + ENROLLMENT_TTL_MS),
            stage=Stage.PENDING if wait_reason else Stage.ISSUED,  # type: ignore[arg-type]
            tpm=tpm_pb2.TpmRequest(
                node=self._node,
                endorsement_key=self._key,
                manufacturer=self._manufacturer.id,
                case=self._case,
                wait_reason=wait_reason,
                run=applicant.run,
                needs_approval=self._token is not None and self._token.spec.needs_approval,
            ),
        )

    def _approver(self, approver: str) -> str:
        """An approval holds for new keys in the same TPM."""
        bound = self._bound
        is_same = bound is not None and bound.endorsement_key == self._key
        return approver or (bound.approve_principal if bound and is_same else "")

    def _evidence(self, approver: str) -> tpm_pb2.TpmEvidence:
        if self._key in self._listings:
            return tpm_pb2.TPM_EVIDENCE_LISTED
        if self._manufacturer.id:
            return tpm_pb2.TPM_EVIDENCE_MANUFACTURER
        if self._approver(approver):
            return tpm_pb2.TPM_EVIDENCE_APPROVED
        return tpm_pb2.TPM_EVIDENCE_UNSPECIFIED

    def _binding(self, approver: str) -> tpm_pb2.TpmBinding:
        applicant, now = self._applicant, timestamp(self._now_ms)
        is_kept = self._case in SAME_TPM and not (self._is_named or self._open)
        return tpm_pb2.TpmBinding(
            endorsement_key=self._key,
            other_endorsement_keys=[key for key in applicant.manufacturers if key != self._key],
            evidence=self._evidence(approver),
            manufacturer=self._manufacturer.id,
            manufacturer_root=self._manufacturer.root,
            approve_principal=self._approver(approver),
            attestation_key=applicant.attestation_key,
            tls_key=applicant.tls_key,
            secrets_key=applicant.secrets_key,
            time=now,
            admit_time=self._bound.admit_time if self._bound and is_kept else now,
            former_endorsement_keys=[
                key for key in former_keys(self._recorded) if key not in applicant.manufacturers
            ],
            case=self._case,
        )
