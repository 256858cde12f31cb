"""Certificates that expire or were revoked, keys that are missing or cannot sign, and a root key that was replaced."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from datetime import datetime

from controller.features.attention.conditions import AttentionKind, Condition
from controller.features.attention.probe import ProbeContext, probe
from controller.fleet.attention.rules import AttentionLimits, Severity
from controller.fleet.attention.signals import (
    CaKeySignal,
    CertificateSignal,
    ProviderKeysSignal,
)
from controller.fleet.revocation.entries import RevokedCaller
from federation.events.chain import compute_key_id
from federation.state.retirement import find_retirement
from federation.state.state import FederationState
from souverix.trust.authority import NOTICE_SHARE
from souverix.v1 import attention_pb2

CERTIFICATE_EXPIRING = AttentionKind(
    attention_pb2.ATTENTION_KIND_CERTIFICATE_EXPIRING,
    # Without a valid certificate, a machine is locked out, and nothing else warns of it.
    weight=15,
    title="A certificate of {id} needs renewal",
    group="{count} certificates end soon or are not renewed in {domain}",
    group_step="get attention --kind certificate-expiring --domain {domain}",
    from_log=False,
)


@probe(slow=True)
def probe_certificates(context: ProbeContext) -> Iterator[Condition]:
    """Checks all certificates in use. The shortest notice is hours, and ten thousand links take some milliseconds."""
    return check_certificates(
        context.signals.read(CertificateSignal), context.limits, context.now_ms
    )


def check_certificates(
    certificates: Iterable[CertificateSignal], limits: AttentionLimits, now_ms: int
) -> Iterator[Condition]:
    """Yields the certificates that expire soon, and those whose renewal fails, even if they are valid for long."""
    for each in certificates:
        begin_ms, end_ms = _ms(each.issue_time), _ms(each.not_after)
        notice_ms = min(limits.certificate_notice_s * 1000, (end_ms - begin_ms) * NOTICE_SHARE)
        due_ms = int(end_ms - notice_ms)
        if now_ms < due_ms and not each.problem:
            continue
        ends = "ended" if now_ms >= end_ms else "ends"
        message = f"the certificate {ends} at {each.not_after:%Y-%m-%dT%H:%M:%SZ}"
        yield Condition(
            CERTIFICATE_EXPIRING,
            each.domain,
            each.subject,
            Severity.CRITICAL if now_ms >= end_ms else Severity.HIGH,
            min(due_ms, now_ms),
            f"{message}, and cannot be renewed: {each.problem}" if each.problem else message,
            each.next_step,
            nodes=int(each.subject.startswith("nodes/")),
        )


def _ms(time: datetime) -> int:
    return int(time.timestamp() * 1000)


CA_KEY_FAILING = AttentionKind(
    attention_pb2.ATTENTION_KIND_CA_KEY_FAILING,
    # The certificates of nodes expire within hours.
    weight=15,
    title="{id} has a problem with the key of its authority",
    group="{count} controllers have a problem with the key of their authority in {domain}",
    group_step="get attention --kind ca-key-failing --domain {domain}",
    dated=False,
    from_log=False,
)


@probe()
def probe_authority_key(context: ProbeContext) -> Iterator[Condition]:
    """Checks the PKCS#11 token of the domain's authority."""
    for key in context.signals.read(CaKeySignal):
        stopped = (
            f"no certificate is issued or renewed: {key.problem}. The controller's own certificate ends at "
            f"{key.own_not_after:%Y-%m-%dT%H:%M:%SZ}"
        )
        yield Condition(
            CA_KEY_FAILING,
            context.domain,
            f"controllers/{context.controller}",
            Severity.HIGH if key.stops_issuing else Severity.MEDIUM,
            context.now_ms,
            stopped if key.stops_issuing else key.problem,
            "souverix-controller doctor --config FILE",
        )


REVOKED_CALLER = AttentionKind(
    attention_pb2.ATTENTION_KIND_REVOKED_CALLER,
    weight=15,
    title="{id} calls with a certificate that is no longer valid",
    group="{count} callers present revoked certificates in {domain}",
    group_step="get attention --kind revoked-caller --domain {domain}",
    dated=False,
    from_log=False,
)


@probe()
def probe_revoked_callers(context: ProbeContext) -> Iterator[Condition]:
    """Yields the callers that have recently presented a revoked certificate, or one of a retired domain. Members of a
    domain that has a successor may still be on their way to it.
    """
    for caller in context.signals.read(RevokedCaller):
        retirement = find_retirement(context.replica.state, caller.domain)
        if retirement is not None and retirement.successor:
            continue
        kind, _, name = caller.principal.partition(":")
        yield Condition(
            REVOKED_CALLER,
            context.domain,
            f"{kind}s/{name}",
            Severity.HIGH,
            caller.first_ms,
            f"{caller.principal} goes on calling: {caller.message}",
            f"souverixctl get revocations --domain {caller.domain}"
            if retirement is None
            else f"souverixctl describe domain {caller.domain}",
            nodes=int(kind == "node"),
        )


PROVIDER_KEYS_STALE = AttentionKind(
    attention_pb2.ATTENTION_KIND_PROVIDER_KEYS_STALE,
    weight=10,
    title="{id} may lack keys of the OpenID provider",
    group="{count} controllers may lack keys of the OpenID provider in {domain}",
    group_step="get attention --kind provider-keys-stale --domain {domain}",
    dated=False,
    from_log=False,
)


@probe()
def probe_provider_keys(context: ProbeContext) -> Iterator[Condition]:
    """Checks the keys of the OpenID provider."""
    for keys in context.signals.read(ProviderKeysSignal):
        yield from check_provider_keys(keys, context.controller, context.domain, context.now_ms)


def check_provider_keys(
    keys: ProviderKeysSignal, controller: str, domain: str, now_ms: int
) -> Iterator[Condition]:
    """Yields a condition if the keys may not be the provider's present ones.

    Anybody can send a token with an unknown key. So that alone is only a hint, and none if the provider answers.
    """
    if keys.problem:
        failed = "fetched" if keys.is_fetched else "read"
        effect = "tokens are refused" if keys.refuses else "the known keys stay in use"
        message = (
            f"the keys of the OpenID provider cannot be {failed}, and {effect}: {keys.problem}"
        )
        severity = Severity.HIGH if keys.refuses else Severity.LOW
    elif keys.refuses and not keys.is_fetched:
        message = (
            "tokens name a key that is not in access.oidc.jwks; if the provider has a new one, replace the file, or "
            "remove the setting so that the keys are fetched"
        )
        severity = Severity.MEDIUM
    else:
        return
    subject = f"controllers/{controller}"
    step = f"souverixctl get audit --domain {domain} --reason-code TOKEN_KEY_UNKNOWN"
    yield Condition(PROVIDER_KEYS_STALE, domain, subject, severity, now_ms, message, step)


ROOT_SUPERSEDED = AttentionKind(
    attention_pb2.ATTENTION_KIND_ROOT_SUPERSEDED,
    weight=10,
    title="{id} trusts a superseded root key",
    group="{count} controllers trust a superseded root key in {domain}",
    group_step="pki root chain",
    dated=False,
    from_log=False,
)


@probe()
def probe_root(context: ProbeContext) -> Iterator[Condition]:
    """Checks the configured root of signatures."""
    return check_root(context.replica.state, context.controller, context.domain, context.now_ms)


def check_root(
    state: FederationState, controller: str, domain: str, now_ms: int
) -> Iterator[Condition]:
    """Yields a condition if the configured root of signatures has been succeeded by another one."""
    roots = state.keys.roots
    if roots.current != roots.root_key:
        yield Condition(
            ROOT_SUPERSEDED,
            domain,
            f"controllers/{controller}",
            Severity.MEDIUM,
            now_ms,
            f"its configuration trusts root {compute_key_id(roots.root_key)}, which root {compute_key_id(roots.current)} has "
            "followed",
            "souverixctl pki root chain --out root-chain.bin",
        )
