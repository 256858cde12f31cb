"""Detects settings that disagree with the event log, and the retirement of this controller's own domain."""

from __future__ import annotations

from collections.abc import Iterator

from controller.config.mismatches import find_config_mismatches
from controller.features.attention.conditions import AttentionKind, Condition
from controller.features.attention.probe import ProbeContext, probe
from controller.fleet.attention.rules import Severity
from controller.fleet.attention.signals import RetirementNotice
from controller.pki.ca_files import find_ca_mismatches
from federation.state.retirement import find_retirement
from souverix.v1 import attention_pb2

CONFIG_MISMATCH = AttentionKind(
    attention_pb2.ATTENTION_KIND_CONFIG_MISMATCH,
    weight=5,
    title="Setting {id} differs from the effective value in {domain}",
    group_title="{count} controller settings in {domain} are configured but not in effect",
    group_next_step="get attention --kind config-mismatch --domain {domain}",
    has_start_time=False,
    from_log=False,
)


@probe()
def probe_settings(context: ProbeContext) -> Iterator[Condition]:
    """Yields a condition for each of this replica's settings that disagrees with the event log."""
    config, state = context.replica.config, context.replica.state
    for mismatch in (*find_config_mismatches(config, state), *find_ca_mismatches(config, state)):
        yield Condition(
            CONFIG_MISMATCH,
            context.domain,
            f"settings/{mismatch.setting}",
            Severity.LOW,
            context.now_ms,
            mismatch.message,
            mismatch.next_step,
        )


DOMAIN_RETIRED = AttentionKind(
    attention_pb2.ATTENTION_KIND_DOMAIN_RETIRED,
    weight=25,
    title="{id} serves a retired domain",
    group_title="{count} controllers in {domain} are retired",
    has_start_time=False,
    from_log=False,
)


@probe()
def probe_retirement(context: ProbeContext) -> Iterator[Condition]:
    """Yields a condition if this controller's domain is retired, according to its parent or the event log."""
    messages = [notice.message for notice in context.signals.read(RetirementNotice)]
    if (retirement := find_retirement(context.replica.state, context.domain)) is not None:
        messages.append(
            f"domain {retirement.domain} was retired by {retirement.principal} ({retirement.reason})"
        )
    if messages:
        yield Condition(
            DOMAIN_RETIRED,
            context.domain,
            f"controllers/{context.controller}",
            Severity.CRITICAL,
            context.now_ms,
            f"writes to this controller stay in its local log and have no effect elsewhere: {messages[0]}",
            f"souverixctl get audit --domain {context.domain}",
        )
