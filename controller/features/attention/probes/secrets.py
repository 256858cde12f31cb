"""Secrets that can no longer be decrypted, or that a revoked controller could read."""

import hashlib
import itertools
import json
from collections.abc import Iterator, Sequence

from controller.features.attention.conditions import AttentionKind, Condition, item_id, read_mark
from controller.features.attention.probe import Cadence, ProbeContext, probe
from controller.fleet.attention.rules import Severity
from controller.fleet.secret_history import SCANNED_ASPECTS, SecretScan
from controller.fleet.secret_keys import compute_revocation_digest, find_unexposed_key_names
from controller.replica.losses import scan_secrets
from controller.scheduling.sliced_scan import SLICE_SIZE
from federation.events.aspects import ATTENTION_MARK
from souverix.v1 import attention_pb2
from souverix.v1.secret_pb2 import Secret

SECRET_KEY_LOST = AttentionKind(
    attention_pb2.ATTENTION_KIND_SECRET_KEY_LOST,
    weight=20,
    title="A secret in {id} cannot be decrypted",
    group_title="{count} policies and rollouts in {domain} have secrets that cannot be decrypted",
    group_next_step="get secrets --domain {domain}",
    has_start_time=False,
    from_log=False,
)

SECRETS_EXPOSED = AttentionKind(
    attention_pb2.ATTENTION_KIND_SECRETS_EXPOSED,
    weight=25,
    title="Secrets in {domain} were exposed",
    group_title="",
    has_start_time=False,
    from_log=False,
    reports_theft=True,
)


@probe(leader_only=True, cadence=Cadence.SLOW)
def probe_secret_keys(context: ProbeContext) -> Iterator[Condition | None]:
    """Yields the policies and rollouts with secrets whose key this controller or a downstream one has lost."""
    subtree = context.replica.state.authority.list_subtree(context.domain)
    for count, lost_secret in enumerate(scan_secrets(context.replica, subtree), 1):
        if count % SLICE_SIZE == 0:
            yield None
        if lost_secret is None:
            continue
        yield Condition(
            SECRET_KEY_LOST,
            lost_secret.domain,
            lost_secret.resource.removeprefix(f"domains/{lost_secret.domain}/"),
            Severity.HIGH,
            context.now_ms,
            lost_secret.message,
            lost_secret.fix,
        )


@probe(cadence=Cadence.SLOW, inputs=(*SCANNED_ASPECTS, ATTENTION_MARK))
def probe_exposed_secrets(context: ProbeContext) -> Iterator[Condition | None]:
    """Yields up to two conditions per domain: for the exposed secrets that are in use, and for the former ones.

    A new ciphertext can hide the same value, and the old value may still be accepted. Only a user can therefore confirm
    that an exposure is over.
    """
    state = context.replica.state
    path = state.authority.get_path(context.domain)
    if not path or find_unexposed_key_names(state, path[0]) is None:
        return
    scan, reads = SecretScan(state), itertools.count(1)
    for domain in state.authority.list_subtree(context.domain):
        exposed: list[Secret] = []
        for secrets in scan.iter_batches(domain):
            exposed += (secret for secret in secrets if scan.is_key_exposed(secret.domain, secret.key))
            if next(reads) % SLICE_SIZE == 0:
                yield None
        yield from _build_exposure_conditions(context, domain, exposed)


def _build_exposure_conditions(context: ProbeContext, domain: str, exposed: Sequence[Secret]) -> Iterator[Condition]:
    state = context.replica.state
    fields_in_use = {(secret.resource, secret.field) for secret in exposed if not secret.removed}
    removed_fields = {(secret.resource, secret.field) for secret in exposed} - fields_in_use

    def build(fields: set[tuple[str, str]], severity: Severity, advice: str) -> Condition:
        # An acknowledgement must not cover another secret or a later revocation, so both are part of the item's ID.
        ids = sorted(secret.id for secret in exposed if (secret.resource, secret.field) in fields)
        content = json.dumps([severity, ids]).encode() + compute_revocation_digest(state, domain)
        is_listed = any(secret.exposed for secret in exposed if (secret.resource, secret.field) in fields)
        resource, field = min(fields)
        others = f" and {len(fields) - 1} more" if len(fields) > 1 else ""
        return Condition(
            SECRETS_EXPOSED,
            domain,
            f"secrets/{hashlib.sha256(content).hexdigest()[:16]}",
            severity,
            context.now_ms,
            f"a revoked controller could read secret {field[:80]} in {resource[:160]}{others}; {advice}",
            f"souverixctl get secrets {'--exposed ' if is_listed else ''}--domain {domain}",
            must_be_fixed=fields is fields_in_use,
        )

    if fields_in_use:
        yield build(fields_in_use, Severity.HIGH, "change each credential, and set its new value")
    if removed_fields:
        condition = build(
            removed_fields,
            Severity.MEDIUM,
            "the values were removed or replaced but may still be valid, so disable them and acknowledge this item",
        )
        mark = read_mark(state, condition, item_id(condition.cause))
        if mark is None or mark.body().state != attention_pb2.ATTENTION_STATE_ACKNOWLEDGED:
            yield condition
