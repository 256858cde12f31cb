"""Finds the settings that differ from the log. A setting only begins a fact; from then on, the log counts."""

from __future__ import annotations

from typing import NamedTuple

from controller.config.sections import ControllerConfig
from controller.config.upstream import SyncSection
from controller.fleet.connectivity.schedule import DEFAULT_FREQUENCY_S
from federation.state.state import State
from souverix.formatting import enum_field_name
from souverix.v1 import authority_pb2


class Difference(NamedTuple):
    """One setting that differs from the log."""

    #: The setting, such as "sync".
    setting: str
    #: What differs, what counts, and the cure.
    message: str
    #: A command that shows more.
    next_step: str


def differences(config: ControllerConfig, state: State) -> list[Difference]:
    """Returns the settings of a controller that differ from its log."""
    domain = config.controller.domain
    record = state.authority.records.get(domain)
    if config.sync is None or record is None or not record.parent:
        return []
    stated, logged = _format_section(config.sync), _format_strategy(record.sync)
    if stated == logged:
        return []
    verdict = (
        "the log counts: remove the setting"
        if record.sync.overrides_settings
        else f"the setting counts until `souverixctl set authority {domain} --sync` sets a strategy"
    )
    message = f"[sync] is {stated}, and the log says {logged}; {verdict}"
    return [Difference("sync", message, f"souverixctl get authority {domain}")]


def _format_strategy(sync: authority_pb2.SyncStrategy) -> str:
    mode = enum_field_name(sync, "mode").lower() or "continuous"
    return _format_section(
        SyncSection(mode, sync.frequency.ToMilliseconds() / 1000, sync.batch_size)
    )


def _format_section(sync: SyncSection) -> str:
    has_default = sync.mode in ("periodic", "opportunistic")
    frequency_s = sync.frequency_s or (DEFAULT_FREQUENCY_S if has_default else 0)
    frequency = f" every {frequency_s:g} s" if frequency_s else ""
    return sync.mode + frequency + (f" in batches of {sync.batch_size}" if sync.batch_size else "")
