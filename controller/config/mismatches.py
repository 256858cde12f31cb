"""Detects settings that differ from the event log. Such settings only provide initial values."""

from typing import NamedTuple

from controller.config.sections import ControllerConfig, SyncSection
from controller.fleet.connectivity.schedule import DEFAULT_FREQUENCY_S
from federation.state.state import FederationState
from souverix.formatting import enum_field_name
from souverix.v1 import authority_pb2


class ConfigMismatch(NamedTuple):
    """A setting whose configured value differs from the value in the event log."""

    #: The setting, such as "sync".
    setting: str
    #: Describes the mismatch, which value takes precedence, and how to fix it.
    message: str
    #: A command that shows details.
    next_step: str


def find_config_mismatches(config: ControllerConfig, state: FederationState) -> list[ConfigMismatch]:
    """Returns the settings whose configured values differ from the event log."""
    domain = config.controller.domain
    record = state.authority.records.get(domain)
    if config.sync is None or record is None or not record.parent:
        return []
    file_value, log_value = _format_section(config.sync), _format_strategy(record.sync)
    if file_value == log_value:
        return []
    advice = (
        "the event log takes precedence; remove the [sync] section"
        if record.sync.overrides_settings
        else f"the file takes precedence until you set a strategy with `souverixctl set authority {domain} --sync`"
    )
    message = f"[sync] is {file_value} in the configuration file, but {log_value} in the event log; {advice}"
    return [ConfigMismatch("sync", message, f"souverixctl get authority {domain}")]


def _format_strategy(sync: authority_pb2.SyncStrategy) -> str:
    mode = enum_field_name(sync, "mode").lower() or "continuous"
    return _format_section(SyncSection(mode, sync.frequency.ToMilliseconds() / 1000, sync.batch_size))


def _format_section(sync: SyncSection) -> str:
    has_default = sync.mode in ("periodic", "opportunistic")
    frequency_s = sync.frequency_s or (DEFAULT_FREQUENCY_S if has_default else 0)
    frequency = f" every {frequency_s:g} s" if frequency_s else ""
    return sync.mode + frequency + (f" in batches of {sync.batch_size}" if sync.batch_size else "")
