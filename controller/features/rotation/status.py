"""Aggregates a rotation's status from the progress reports of the controllers in its subtree. Performs no I/O."""

from collections.abc import Callable, Iterator

from controller.fleet.state_view import StateView, get_authority_table
from controller.fleet.trust import DomainTrust
from federation.events.aspects import TRUST_REPORT
from federation.events.identifiers import Key
from federation.rules.authority import AuthorityTable
from souverix.internal.v1.records_pb2 import RotationProgress, TrustReport
from souverix.trust.ca import verify_csr
from souverix.trust.certificates import compute_certificate_key_hash
from souverix.trust.errors import CertificateRejected
from souverix.trust.keys import public_key_hash
from souverix.v1 import rotation_pb2
from souverix.v1.rotation_pb2 import Straggler, Stragglers

#: Maximum number of stragglers listed in a status.
MAX_LISTED_STRAGGLERS = 256

#: Maximum length of a string copied from a downstream controller's report.
MAX_STRING_LENGTH = 256

#: Upper limit for straggler totals, so that they fit into their protobuf fields.
MAX_COUNT = 10_000_000

#: Prefixes of the principals that a controller may report as stragglers, in addition to itself.
_REPORTABLE_PREFIXES = ("node:", "user:", "listen.user_address")


def report_key(domain: str) -> Key[TrustReport]:
    """Returns the key under which a domain's controller stores its rotation progress."""
    return Key(domain, f"trust-reports/{domain}", TRUST_REPORT)


def read_progress(state_view: StateView, domain: str, trust: DomainTrust) -> RotationProgress | None:
    """Returns the progress that a domain's controller has reported for the current rotation phase, if any."""
    write, rotation = state_view.winner(report_key(domain)), trust.rotation
    record = get_authority_table(state_view).records.get(domain)
    # Upstream controllers can also write in the domain, but only its own controller knows its stragglers and its new
    # key.
    if write is None or record is None or write.origin.controller != record.controller:
        return None
    for progress in write.body().rotations:
        # The rotating domain's controller need not confirm the signed certificate, because it arrives together with the
        # switch. This saves a round trip across an air gap.
        knows_successor = progress.signed == rotation.signed or domain == trust.record.domain
        if knows_successor and (progress.id, progress.phase) == (rotation.id, rotation.phase):
            return progress
    return None


def read_pending_csr(state_view: StateView, trust: DomainTrust) -> bytes:
    """Returns the CSR for a domain's new CA, or empty bytes if no valid CSR is awaiting a signature."""
    progress = read_progress(state_view, trust.record.domain, trust)
    if progress is None or not trust.awaits_signature:
        return b""
    try:
        # Parsing also enforces the size limit.
        key_hash = public_key_hash(verify_csr(progress.request))
    except CertificateRejected:
        return b""
    is_new = key_hash not in (*map(compute_certificate_key_hash, trust.certificates), *trust.withdrawn)
    return progress.request if is_new else b""


def build_rotation_status(
    state_view: StateView, trust: DomainTrust, is_reachable: Callable[[str], bool]
) -> rotation_pb2.Rotation:
    """Builds a rotation's status. `is_reachable` returns whether the information about a domain is up to date."""
    ca_record = trust.record
    status = rotation_pb2.Rotation(
        domain=ca_record.domain,
        certificates=ca_record.certificates,
        roots=ca_record.roots,
        withdrawn=ca_record.withdrawn,
        request=read_pending_csr(state_view, trust),
    )
    if not trust.rotation.id:
        return status
    status.state.CopyFrom(trust.rotation)
    reports = list(_collect_stragglers(state_view, trust, is_reachable))
    stragglers = [straggler for report in reports for straggler in report.listed]
    stragglers.sort(
        key=lambda straggler: (
            not straggler.principal.startswith(("ca:", "controller:")),
            straggler.state != rotation_pb2.STRAGGLER_STATE_MANUAL,
        )
    )
    status.stragglers.listed.extend(stragglers[:MAX_LISTED_STRAGGLERS])
    for field in ("count", "blocking_count", "offline_count"):
        total = sum(getattr(report, field) for report in reports)
        setattr(status.stragglers, field, min(total, MAX_COUNT))
    return status


def _collect_stragglers(
    state_view: StateView, trust: DomainTrust, is_reachable: Callable[[str], bool]
) -> Iterator[Stragglers]:
    """Yields, for each controller in the subtree, the members that are not ready for the next rotation step."""
    table, rotating_domain = get_authority_table(state_view), trust.record.domain
    if trust.awaits_signature:
        has_parent = bool(table.records[rotating_domain].parent)
        yield _single_blocker(
            rotating_domain,
            f"ca:{rotating_domain}",
            rotation_pb2.STRAGGLER_STATE_WAITING if has_parent else rotation_pb2.STRAGGLER_STATE_MANUAL,
            "the new CA is not signed yet; if the parent CA is kept offline, run: souverixctl pki rotation sign",
        )
    for domain in table.list_subtree(rotating_domain):
        record = table.records.get(domain)
        if record is None or not record.controller:
            continue
        name, progress = f"controller:{record.controller}", read_progress(state_view, domain, trust)
        if progress is not None and (is_reachable(domain) or not progress.stragglers.blocking_count):
            yield _sanitize_report(table, domain, progress.stragglers)
        elif is_reachable(domain):
            reason = "has not reported on this phase yet"
            yield _single_blocker(domain, name, rotation_pb2.STRAGGLER_STATE_WAITING, reason)
        else:
            reason = "is unreachable; it will catch up and report when it reconnects or exchanges bundles"
            yield _single_blocker(domain, name, rotation_pb2.STRAGGLER_STATE_UNKNOWN, reason)
            if progress is not None:
                yield _sanitize_report(table, domain, progress.stragglers)


def _single_blocker(domain: str, principal: str, state: rotation_pb2.StragglerState, reason: str) -> Stragglers:
    straggler = Straggler(domain=domain, principal=principal, state=state, reason=reason)
    return Stragglers(listed=[straggler], count=1, blocking_count=1)


def _sanitize_report(table: AuthorityTable, domain: str, report: Stragglers) -> Stragglers:
    """Sanitizes a controller's report so that it cannot name other controllers or domains outside its subtree."""
    reporter = f"controller:{table.records[domain].controller}"
    stragglers = (
        Straggler(
            domain=straggler.domain if table.is_within(straggler.domain, domain) else domain,
            principal=straggler.principal[:MAX_STRING_LENGTH]
            if straggler.principal.startswith(_REPORTABLE_PREFIXES)
            else reporter,
            state=straggler.state,
            reason=straggler.reason[:MAX_STRING_LENGTH],
        )
        for straggler in report.listed[:MAX_LISTED_STRAGGLERS]
    )
    return Stragglers(
        listed=stragglers, count=report.count, blocking_count=report.blocking_count, offline_count=report.offline_count
    )
