"""Detects expiring and revoked certificates, missing or failing keys, and a superseded root key."""

from collections.abc import Iterable, Iterator
from datetime import datetime

from controller.features.attention.conditions import AttentionKind, Condition
from controller.features.attention.probe import Cadence, ProbeContext, probe
from controller.fleet.attention.rules import AttentionLimits, Severity
from controller.fleet.attention.signals import (
    CaKeySignal,
    CertificateSignal,
    ProviderKeysSignal,
    RejectedGrant,
    UnknownCaCaller,
)
from controller.fleet.revocation.entries import RevokedCaller
from federation.events.aspects import KEY_GRANT
from federation.events.chain import compute_key_id
from federation.events.identifiers import Key
from federation.state.lockout import LOCKOUT_SUFFIX, lockout_message
from federation.state.recovery import Action
from federation.state.retirement import find_retirement
from federation.state.state import FederationState
from federation.sync.phases import SyncPhase
from federation.sync.settings import PeerRole
from souverix.trust.ca import RENEWAL_OVERDUE_FRACTION
from souverix.trust.errors import Reason
from souverix.v1 import attention_pb2

CERTIFICATE_EXPIRING = AttentionKind(
    attention_pb2.ATTENTION_KIND_CERTIFICATE_EXPIRING,
    # An expired certificate locks the machine out, and this item is the only advance warning.
    weight=15,
    title="A certificate for {id} needs renewal",
    group_title="{count} certificates in {domain} are expiring or failing to renew",
    group_next_step="get attention --kind certificate-expiring --domain {domain}",
    from_log=False,
    needs_connection=True,
)


@probe(cadence=Cadence.SLOW)
def probe_certificates(context: ProbeContext) -> Iterator[Condition]:
    """Checks all certificates in use for expiry.

    This is a slow probe because warnings start hours ahead, and checking 10,000 connections takes several milliseconds.
    """
    return check_certificates(context.signals.read(CertificateSignal), context.limits, context.now_ms)


def check_certificates(
    certificates: Iterable[CertificateSignal], limits: AttentionLimits, now_ms: int
) -> Iterator[Condition]:
    """Yields a condition for each certificate that expires soon or is failing to renew."""
    for certificate in certificates:
        issued_ms, expiry_ms = _to_epoch_ms(certificate.issue_time), _to_epoch_ms(certificate.not_after)
        notice_ms = min(limits.certificate_notice_s * 1000, (expiry_ms - issued_ms) * RENEWAL_OVERDUE_FRACTION)
        due_ms = int(expiry_ms - notice_ms)
        if now_ms < due_ms and not certificate.problem:
            continue
        verb = "expired" if now_ms >= expiry_ms else "expires"
        message = f"the certificate {verb} at {certificate.not_after:%Y-%m-%dT%H:%M:%SZ}"
        yield Condition(
            CERTIFICATE_EXPIRING,
            certificate.domain,
            certificate.subject,
            Severity.CRITICAL if now_ms >= expiry_ms else Severity.HIGH,
            min(due_ms, now_ms),
            f"{message} and cannot be renewed: {certificate.problem}" if certificate.problem else message,
            certificate.next_step,
            nodes=int(certificate.subject.startswith("nodes/")),
        )


def _to_epoch_ms(time: datetime) -> int:
    return int(time.timestamp() * 1000)


CA_KEY_FAILING = AttentionKind(
    attention_pb2.ATTENTION_KIND_CA_KEY_FAILING,
    # Node certificates expire within hours if they cannot be renewed.
    weight=15,
    title="{id} has a problem with its CA key",
    group_title="{count} controllers in {domain} have a problem with their CA key",
    group_next_step="get attention --kind ca-key-failing --domain {domain}",
    has_start_time=False,
    from_log=False,
)


@probe()
def probe_ca_key(context: ProbeContext) -> Iterator[Condition]:
    """Reports problems with the domain's CA key in a PKCS#11 token."""
    for key in context.signals.read(CaKeySignal):
        outage_message = (
            f"certificates cannot be issued or renewed: {key.problem}. The controller's own "
            f"certificate expires at {key.own_not_after:%Y-%m-%dT%H:%M:%SZ}"
        )
        yield Condition(
            CA_KEY_FAILING,
            context.domain,
            f"controllers/{context.controller}",
            Severity.HIGH if key.stops_issuing else Severity.MEDIUM,
            context.now_ms,
            outage_message if key.stops_issuing else key.problem,
            "souverix-controller doctor --config FILE",
            is_about_host=True,
        )


REVOKED_CALLER = AttentionKind(
    attention_pb2.ATTENTION_KIND_REVOKED_CALLER,
    weight=15,
    title="{id} is using a certificate that is no longer valid",
    group_title="{count} clients in {domain} are using revoked certificates",
    group_next_step="get attention --kind revoked-caller --domain {domain}",
    has_start_time=False,
    from_log=False,
    needs_calls=True,
)


@probe()
def probe_revoked_callers(context: ProbeContext) -> Iterator[Condition]:
    """Reports clients that recently presented a revoked certificate or a certificate from a retired domain.

    Retired domains with a successor are skipped, because their members may still be migrating. So are rejections for
    a lockout that a replacement has ended. If the replaced host calls again, it is reported for its withdrawn CA.
    """
    for caller in context.signals.read(RevokedCaller):
        retirement = find_retirement(context.replica.state, caller.domain)
        if retirement is not None and retirement.successor:
            continue
        message = caller.message
        if retirement is not None:
            next_step = f"souverixctl describe domain {caller.domain}"
        elif caller.is_ca_withdrawn:
            message = (
                f"its certificate is from a withdrawn CA of domain {caller.domain}, so a replaced or "
                "outdated host is running; find its address in the audit log, and stop or block it"
            )
            next_step = f"souverixctl get audit --reason-code {Reason.WITHDRAWN.value} -o wide"
        elif not caller.message.endswith(LOCKOUT_SUFFIX):
            next_step = f"souverixctl get revocations --domain {caller.domain}"
        elif lockout_message(context.replica.state, context.domain, caller.domain):
            next_step = "souverixctl get attention --kind controller-revoked"
        else:
            continue
        kind, _, name = caller.principal.partition(":")
        yield Condition(
            REVOKED_CALLER,
            context.domain,
            f"{kind}s/{name}",
            Severity.HIGH,
            caller.first_ms,
            f"{caller.principal} is still sending requests: {message}",
            next_step,
            nodes=int(kind == "node"),
        )


@probe(leader_only=True)
def probe_void_replacements(context: ProbeContext) -> Iterator[Condition]:
    """Reports each child that this controller's revoked predecessor seems to have replaced.

    Such a replacement has no effect, so the log has the child's earlier keys, and its calls and bundles are rejected.
    Its own attention queue is no help, because clients do not trust a host whose CA a revoked controller has signed.
    """
    state = context.replica.state
    callers = {caller.domain: caller for caller in context.signals.read(UnknownCaCaller)}
    exporters = {grant.domain for grant in context.signals.read(RejectedGrant)}
    revoked_incarnation = state.validity.restrictions.revoked_incarnation(context.controller)
    if not (revoked_incarnation and (callers or exporters)):
        return
    if context.replica.recovery.forbids(Action.GRANT_SIGNING_KEY):
        return
    for peer in context.peers():
        caller, subject = callers.get(peer.domain), f"controllers/{peer.controller}"
        if peer.role is not PeerRole.CHILD or peer.phase is SyncPhase.SYNCING:
            continue
        if caller is not None and (peer.last_seen_ms or 0) <= caller.last_ms:
            since_ms, evidence = caller.first_ms, f"a host calls as {peer.controller} with an unknown CA"
            alternative = "find the caller's address in the audit log, and block it"
        elif peer.domain in exporters:
            since_ms, evidence = context.now_ms, f"a bundle claims to come from {peer.controller} with an untrusted key"
            alternative = "find out who has exported that bundle"
        else:
            continue
        has_new_key = any(
            grant.origin.controller == context.controller and grant.origin.incarnation > revoked_incarnation
            for grant in state.siblings(Key(peer.domain, subject, KEY_GRANT))
        )
        if not has_new_key:
            yield Condition(
                REVOKED_CALLER,
                peer.domain,
                subject,
                Severity.HIGH,
                since_ms,
                f"{evidence}. If you replaced {peer.controller} at the former, revoked host of {context.controller}, "
                f"that had no effect, so replace it again. Otherwise, {alternative}",
                f"souverixctl create token {context.domain} --child {peer.domain} --replace --reason TEXT",
            )


PROVIDER_KEYS_STALE = AttentionKind(
    attention_pb2.ATTENTION_KIND_PROVIDER_KEYS_STALE,
    weight=10,
    title="{id} may have outdated OIDC provider keys",
    group_title="{count} controllers in {domain} may have outdated OIDC provider keys",
    group_next_step="get attention --kind provider-keys-stale --domain {domain}",
    has_start_time=False,
    from_log=False,
)


@probe()
def probe_provider_keys(context: ProbeContext) -> Iterator[Condition]:
    """Checks whether the OIDC provider's signing keys are up to date."""
    for keys in context.signals.read(ProviderKeysSignal):
        yield from check_provider_keys(keys, context.controller, context.domain, context.now_ms)


def check_provider_keys(keys: ProviderKeysSignal, controller: str, domain: str, now_ms: int) -> Iterator[Condition]:
    """Yields a condition if the OIDC provider keys may be out of date.

    Anyone can send a token with an unknown key ID, so such tokens are ignored if the keys were fetched successfully.

    Args:
        keys: The status of the provider's key set.
        controller: This controller's ID, which becomes the item's subject.
        domain: This controller's domain.
    """
    if keys.problem:
        verb = "fetched" if keys.is_fetched else "read"
        effect = "tokens are being rejected" if keys.rejects_tokens else "the cached keys remain in use"
        message = f"the OIDC provider keys cannot be {verb}, and {effect}: {keys.problem}"
        severity = Severity.HIGH if keys.rejects_tokens else Severity.LOW
    elif keys.rejects_tokens and not keys.is_fetched:
        message = (
            "received tokens signed with a key that is not in access.oidc.jwks; if the provider has "
            "rotated its keys, update the file, or remove the setting to fetch the keys automatically"
        )
        severity = Severity.MEDIUM
    else:
        return
    subject = f"controllers/{controller}"
    next_step = f"souverixctl get audit --domain {domain} --reason-code TOKEN_KEY_UNKNOWN"
    yield Condition(PROVIDER_KEYS_STALE, domain, subject, severity, now_ms, message, next_step, is_about_host=True)


ROOT_SUPERSEDED = AttentionKind(
    attention_pb2.ATTENTION_KIND_ROOT_SUPERSEDED,
    weight=10,
    title="{id} trusts a superseded root key",
    group_title="{count} controllers trust a superseded root key in {domain}",
    group_next_step="pki root chain",
    has_start_time=False,
    from_log=False,
)


@probe()
def probe_root(context: ProbeContext) -> Iterator[Condition]:
    """Checks whether the configured root signing key is current."""
    return check_root(context.replica.state, context.controller, context.domain, context.now_ms)


def check_root(state: FederationState, controller: str, domain: str, now_ms: int) -> Iterator[Condition]:
    """Yields a condition if the configured root signing key has been superseded.

    Args:
        state: The replicated state, which contains the root key rotation.
        controller: This controller's ID, which becomes the item's subject.
        domain: This controller's domain.
    """
    roots = state.keys.roots
    if roots.current != roots.root_key:
        yield Condition(
            ROOT_SUPERSEDED,
            domain,
            f"controllers/{controller}",
            Severity.MEDIUM,
            now_ms,
            f"the configured root key {compute_key_id(roots.root_key)} has been superseded by "
            f"{compute_key_id(roots.current)}",
            "souverixctl pki root chain --out root-chain.bin",
        )
