"""The status of a rotation, from the reports of the controllers at and below its domain. No I/O."""

from __future__ import annotations

from collections.abc import Callable, Iterator

from controller.fleet.facts import Facts, get_authority_table
from controller.fleet.trust import DomainTrust
from federation.events.aspects import TRUST_REPORT
from federation.events.identifiers import Key
from federation.rules.authority import AuthorityTable
from souverix.internal.v1.facts_pb2 import RotationProgress, TrustReport
from souverix.trust.authority import verify_csr
from souverix.trust.certificates import key_hash_of
from souverix.trust.errors import CertificateRefused
from souverix.trust.keys import public_key_hash
from souverix.v1 import rotation_pb2
from souverix.v1.rotation_pb2 import Straggler, Stragglers

#: Most stragglers that a status names.
MAX_LISTED = 256

#: Longest text that is taken from a report, which a controller below has written.
MAX_TEXT = 256

#: Largest count that is taken from a report, so that sums fit their fields.
MAX_COUNT = 10_000_000

#: How the names of those begin on whom a controller reports, besides itself.
_REPORTED = ("node:", "user:", "listen.user_address")


def report_key(domain: str) -> Key[TrustReport]:
    """Returns the key of the report of a domain's controller."""
    return Key(domain, f"trust-reports/{domain}", TRUST_REPORT)


def progress_of(facts: Facts, domain: str, trust: DomainTrust) -> RotationProgress | None:
    """Returns what a domain's controller has reported on the present phase of a rotation, or None."""
    write, rotation = facts.winner(report_key(domain)), trust.rotation
    record = get_authority_table(facts).records.get(domain)
    # Controllers above may write in the domain too. Only its own one knows who follows, and which key it has made.
    if write is None or record is None or write.origin.controller != record.controller:
        return None
    for each in write.body().rotations:
        # The domain's own controller gets its certificate with the switch. That saves an air gap one round trip.
        knows_successor = each.signed == rotation.signed or domain == trust.fact.domain
        if knows_successor and (each.id, each.phase) == (rotation.id, rotation.phase):
            return each
    return None


def request_of(facts: Facts, trust: DomainTrust) -> bytes:
    """Returns the certificate request that waits to be signed; empty if there is none that can be signed."""
    progress = progress_of(facts, trust.fact.domain, trust)
    if progress is None or not trust.awaits_signature:
        return b""
    try:
        key_hash = public_key_hash(verify_csr(progress.request))  # It also limits the size.
    except CertificateRefused:
        return b""
    is_new = key_hash not in (*map(key_hash_of, trust.certificates), *trust.withdrawn)
    return progress.request if is_new else b""


def status_of(
    facts: Facts, trust: DomainTrust, is_reachable: Callable[[str], bool]
) -> rotation_pb2.Rotation:
    """Returns the status. `is_reachable` tells whether what is known of a domain is current."""
    fact = trust.fact
    status = rotation_pb2.Rotation(
        domain=fact.domain,
        certificates=fact.certificates,
        roots=fact.roots,
        withdrawn=fact.withdrawn,
        request=request_of(facts, trust),
    )
    if not trust.rotation.id:
        return status
    status.state.CopyFrom(trust.rotation)
    parts = list(_parts(facts, trust, is_reachable))
    listed = [each for part in parts for each in part.listed]
    listed.sort(
        key=lambda each: (
            not each.principal.startswith(("ca:", "controller:")),
            each.state != rotation_pb2.STRAGGLER_STATE_MANUAL,
        )
    )
    status.stragglers.listed.extend(listed[:MAX_LISTED])
    for field in ("count", "blocking_count", "offline_count"):
        total = sum(getattr(part, field) for part in parts)
        setattr(status.stragglers, field, min(total, MAX_COUNT))
    return status


def _parts(
    facts: Facts, trust: DomainTrust, is_reachable: Callable[[str], bool]
) -> Iterator[Stragglers]:
    table, top = get_authority_table(facts), trust.fact.domain
    if trust.awaits_signature:
        has_parent = bool(table.records[top].parent)
        yield _one(
            top,
            f"ca:{top}",
            rotation_pb2.STRAGGLER_STATE_WAITING
            if has_parent
            else rotation_pb2.STRAGGLER_STATE_MANUAL,
            "is not signed yet; where no controller has the authority above: souverixctl pki rotation sign",
        )
    for domain in table.subtree_of(top):
        record = table.records.get(domain)
        if record is None or not record.controller:
            continue
        name, progress = f"controller:{record.controller}", progress_of(facts, domain, trust)
        if progress is not None and (
            is_reachable(domain) or not progress.stragglers.blocking_count
        ):
            yield _bounded(table, domain, progress.stragglers)
        elif is_reachable(domain):
            reason = "has not reported on this phase yet"
            yield _one(domain, name, rotation_pb2.STRAGGLER_STATE_WAITING, reason)
        else:
            reason = "cannot be reached; it follows and reports over its link, or by bundles"
            yield _one(domain, name, rotation_pb2.STRAGGLER_STATE_UNKNOWN, reason)
            if progress is not None:
                yield _bounded(table, domain, progress.stragglers)


def _one(
    domain: str, principal: str, state: rotation_pb2.StragglerState, reason: str
) -> Stragglers:
    straggler = Straggler(domain=domain, principal=principal, state=state, reason=reason)
    return Stragglers(listed=[straggler], count=1, blocking_count=1)


def _bounded(table: AuthorityTable, domain: str, reported: Stragglers) -> Stragglers:
    """Returns what the controller of a domain may say: it names no other controller, and no domain outside its own."""
    own = f"controller:{table.records[domain].controller}"
    listed = (
        Straggler(
            domain=each.domain if table.is_within(each.domain, domain) else domain,
            principal=each.principal[:MAX_TEXT] if each.principal.startswith(_REPORTED) else own,
            state=each.state,
            reason=each.reason[:MAX_TEXT],
        )
        for each in reported.listed[:MAX_LISTED]
    )
    return Stragglers(
        listed=listed,
        count=reported.count,
        blocking_count=reported.blocking_count,
        offline_count=reported.offline_count,
    )
