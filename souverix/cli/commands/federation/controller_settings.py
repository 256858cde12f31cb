"""Parses and formats the settings of a domain's controller, and describes a domain that waits for its controller."""

from collections.abc import Mapping
from typing import Any

import click
from rich.text import Text

from souverix.cli import options
from souverix.cli.output.output import styled
from souverix.cli.output.times import duration_seconds, parse_duration
from souverix.client.errors import BadInput
from souverix.formatting import enum_field_name, format_duration
from souverix.settings.options import combined, option
from souverix.v1 import authority_pb2, domain_pb2

#: The state of a domain that is declared with a controller that has not joined yet.
WAITING = "waiting for its controller"

#: Maps each --autonomy keyword to its `Autonomy` field.
AUTONOMY_FLAGS = {
    "isolated": "can_operate_isolated",
    "policies": "can_modify_policies",
    "versions": "can_deploy_versions",
}


def format_autonomy(record: authority_pb2.AuthorityRecord) -> str:
    """Formats the autonomy flags, which determine the changes that a disconnected controller may make."""
    granted_flags = [flag for flag, field in AUTONOMY_FLAGS.items() if getattr(record.autonomy, field)]
    return ", ".join(granted_flags) or "none"


def parse_autonomy(text: str) -> authority_pb2.Autonomy:
    """Parses "full", "none", or a comma-separated list such as "isolated,policies". Raises BadInput."""
    flags = {"full": list(AUTONOMY_FLAGS), "none": []}.get(text, text.split(","))
    if unknown_flags := [flag for flag in flags if flag not in AUTONOMY_FLAGS]:
        raise BadInput(
            f"unknown autonomy flag {unknown_flags[0]!r}",
            f"use full, none, or any combination of {','.join(AUTONOMY_FLAGS)}",
        )
    return authority_pb2.Autonomy(**{AUTONOMY_FLAGS[flag]: True for flag in flags})


def format_sync_strategy(sync: authority_pb2.SyncStrategy) -> str:
    """Formats a sync strategy, for example "periodic 15m"."""
    mode = (enum_field_name(sync, "mode") or "CONTINUOUS").lower()
    interval = f" {format_duration(duration_seconds(sync.frequency))}" if sync.HasField("frequency") else ""
    return mode + interval


autonomy_and_sync_options = combined(
    option(
        "--autonomy FLAGS",
        "Changes that the domain's controller may make while disconnected from its parent: full, "
        "none, or a comma-separated list of isolated (nodes and domains), policies and versions. "
        "Replaces the current flags.",
        type=parse_autonomy,
    ),
    option(
        "--sync",
        "Sync mode, which determines when the domain's controller connects to its parent. Replaces "
        "all current sync settings.",
        "sync__mode",
        type=options.EnumChoice(authority_pb2.SyncMode),
    ),
    option(
        "--sync-frequency DURATION",
        "Interval between periodic syncs, or the expected interval in other sync modes. Requires --sync.",
        "sync__frequency",
        type=parse_duration,
    ),
    option(
        "--sync-batch-size EVENTS",
        "Maximum number of events per signed batch. Requires --sync. Default: 2000.",
        "sync__batch_size",
        type=click.IntRange(1, 2**32 - 1),
    ),
)


def check_sync_options(option_values: Mapping[str, Any]) -> None:
    """Raises `BadInput` if the `autonomy_and_sync_options` have sync parameters without a sync mode."""
    has_parameters = option_values["sync__frequency"] is not None or option_values["sync__batch_size"]
    if has_parameters and not option_values["sync__mode"]:
        raise BadInput("--sync-frequency and --sync-batch-size require --sync", "use --sync to set the sync mode")


def is_waiting(domain: domain_pb2.Domain) -> bool:
    """Returns whether a domain is declared with a controller that can still join."""
    return domain.authority.record.awaits_controller and not domain.HasField("retirement")


def format_join_command(domain: domain_pb2.Domain) -> str:
    """Returns the command that creates the join token for a declared domain's controller."""
    return f"souverixctl create token {domain.parent} --child {domain.id}"


def describe_waiting(domain: domain_pb2.Domain) -> Text | None:
    """Says that a domain waits for its controller, with the next step. Returns None for other domains."""
    return styled(f"{WAITING}; next: {format_join_command(domain)}") if is_waiting(domain) else None
