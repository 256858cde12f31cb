"""Detects settings that disagree with the event log, and the retirement of this controller's own domain."""

from collections.abc import Iterator

from controller.config.mismatches import find_config_mismatches
from controller.features.attention.conditions import AttentionKind, Condition
from controller.features.attention.probe import ProbeContext, probe
from controller.features.attention.probes.moves import format_rebuild_advice
from controller.fleet.attention.rules import Severity
from controller.fleet.attention.signals import RetirementNotice, Signals
from controller.pki.ca_files import find_ca_mismatches
from federation.state.retirement import find_retirement
from federation.state.state import FederationState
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
    return check_retirement(context.replica.state, context.domain, context.signals, context.now_ms)


def check_retirement(state: FederationState, domain: str, signals: Signals, now_ms: int) -> Iterator[Condition]:
    """Reports the retirement of `domain`, which this controller serves."""
    messages = [notice.message for notice in signals.read(RetirementNotice)]
    if (retirement := find_retirement(state, domain)) is not None:
        messages.append(f"domain {retirement.domain} was retired by {retirement.principal} ({retirement.reason})")
    if messages:
        yield Condition(
            DOMAIN_RETIRED,
            domain,
            f"controllers/{state.controller}",
            Severity.CRITICAL,
            now_ms,
            f"writes to this controller stay in its local log and have no effect elsewhere: {messages[0]}"
            + format_rebuild_advice(state, domain, signals),
            f"souverixctl get audit --domain {domain}",
        )
