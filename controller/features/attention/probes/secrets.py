"""Secrets that can no longer be decrypted."""

from __future__ import annotations

from collections.abc import Iterator

from controller.features.attention.conditions import AttentionKind, Condition
from controller.features.attention.probe import Cadence, ProbeContext, probe
from controller.fleet.attention.rules import Severity
from controller.replica.losses import scan_secrets
from controller.scheduling.sliced_scan import SLICE_SIZE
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


@probe(leader_only=True, cadence=Cadence.SLOW)
def probe_secret_keys(context: ProbeContext) -> Iterator[Condition | None]:
    """Yields the policies and rollouts with secrets whose key this controller has lost."""
    for count, lost_secret in enumerate(scan_secrets(context.replica), 1):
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
