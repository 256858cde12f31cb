"""Secrets that can no longer be decrypted."""

from __future__ import annotations

from collections.abc import Iterator

from controller.features.attention.conditions import AttentionKind, Condition
from controller.features.attention.probe import ProbeContext, probe
from controller.fleet.attention.rules import Severity
from controller.replica.losses import undecryptable_secrets
from souverix.v1 import attention_pb2

SECRET_KEY_LOST = AttentionKind(
    attention_pb2.ATTENTION_KIND_SECRET_KEY_LOST,
    weight=20,
    title="A secret in {id} cannot be decrypted",
    group_title="{count} policies and rollouts in {domain} have secrets that cannot be decrypted",
    group_next_step="get secrets --domain {domain}",
    has_start_time=False,
    from_log=False,
)


@probe(leader_only=True, slow=True)
def probe_secret_keys(context: ProbeContext) -> Iterator[Condition]:
    """Yields the policies and rollouts with secrets whose key this controller has lost."""
    for lost_secret in undecryptable_secrets(context.replica):
        yield Condition(
            SECRET_KEY_LOST,
            lost_secret.domain,
            lost_secret.resource.removeprefix(f"domains/{lost_secret.domain}/"),
            Severity.HIGH,
            context.now_ms,
            lost_secret.message,
            lost_secret.fix,
        )
