"""This controller's own place in the tree: settings that say something else, and a domain that was retired."""

from __future__ import annotations

from collections.abc import Iterator

from controller.config.differences import find_config_mismatches
from controller.features.attention.conditions import AttentionKind, Condition
from controller.features.attention.probe import ProbeContext, probe
from controller.fleet.attention.rules import Severity
from controller.fleet.attention.signals import RetirementNotice
from controller.pki.authority_files import find_ca_mismatches
from federation.state.retirement import find_retirement
from souverix.v1 import attention_pb2

CONFIG_MISMATCH = AttentionKind(
    attention_pb2.ATTENTION_KIND_CONFIG_MISMATCH,
    weight=5,
    title="The setting {id} differs from what is in force in {domain}",
    group="{count} settings of the controller of {domain} differ from the log",
    group_step="get attention --kind config-mismatch --domain {domain}",
    dated=False,
    from_log=False,
)


@probe()
def probe_settings(context: ProbeContext) -> Iterator[Condition]:
    """Yields the settings of this replica that differ from the log."""
    config, state = context.replica.config, context.replica.state
    for each in (*find_config_mismatches(config, state), *find_ca_mismatches(config, state)):
        yield Condition(
            CONFIG_MISMATCH,
            context.domain,
            f"settings/{each.setting}",
            Severity.LOW,
            context.now_ms,
            each.message,
            each.next_step,
        )


DOMAIN_RETIRED = AttentionKind(
    attention_pb2.ATTENTION_KIND_DOMAIN_RETIRED,
    weight=25,
    title="{id} serves a retired domain",
    group="{count} controllers of {domain} are retired",
    dated=False,
    from_log=False,
)


@probe()
def probe_retirement(context: ProbeContext) -> Iterator[Condition]:
    """Yields a condition if the parent has refused this controller as retired, or has passed that fact on."""
    messages = [notice.message for notice in context.signals.read(RetirementNotice)]
    if (fact := find_retirement(context.replica.state, context.domain)) is not None:
        messages.append(f"domain {fact.domain} was retired by {fact.principal} ({fact.reason})")
    if messages:
        yield Condition(
            DOMAIN_RETIRED,
            context.domain,
            f"controllers/{context.controller}",
            Severity.CRITICAL,
            context.now_ms,
            f"what is written here counts nowhere else, and stays in this log: {messages[0]}",
            f"souverixctl get audit --domain {context.domain}",
        )
