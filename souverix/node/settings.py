"""The operator's settings: `souverix.settings.declaration` explains how they are declared.

Without TLS the agent dials and listens on loopback only. Otherwise anybody on the network path could read reports and
forge commands.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Annotated, Any

from souverix.node.errors import SettingsInvalid
from souverix.node.updates.declaration import (
    ApplicationSettings,
    ComponentName,
    Components,
    SecretsDirectory,
)
from souverix.payloads.link_limits import LinkLimits
from souverix.settings.addresses import Address, find_port_conflicts, is_loopback, parse_host
from souverix.settings.applications import DEFAULT_COMPONENT
from souverix.settings.declaration import Rule, above_zero, from_table, max_entries
from souverix.settings.toml_file import read_toml
from souverix.telemetry.settings import TelemetrySettings
from souverix.trust.files import TrustFiles

DEFAULT_HEARTBEAT_S = 5.0

#: A change of a linked node is known after this time at the latest.
DEFAULT_REPORT_INTERVAL_S = 300.0

#: Four reports a day cost little in the logs. If one is lost in a way that nobody notices, it matters for this time.
DEFAULT_MAX_REPORT_AGE_S = 6 * 3600.0

#: The settings without which an agent, and a relay, do not start.
AGENT_REQUIRES = ("controllers", "state_dir")
RELAY_REQUIRES = ("node", "listen", *AGENT_REQUIRES)

_FEW = max_entries(64)

_Id = Annotated[
    str,
    Rule(
        "1 to 63 lower-case letters, digits or '-', with no '-' at either end",
        re.compile(r"[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?").fullmatch,
        is_public=True,
    ),
]

_Word = Annotated[
    str,
    Rule(
        "at most 128 printable characters",
        lambda word: len(word) <= 128 and word.isprintable(),
        is_public=True,
    ),
]

#: A node reports at least once a day.
_Interval = Annotated[float, above_zero(86_400)]

#: The limit for the name of a part in an attestation statement is 256 bytes.
_File = Annotated[
    str,
    Rule(
        "the path of a file from /, with at most 256 bytes",
        lambda path: Path(path).is_absolute() and 1 < len(path.encode()) <= 256,
    ),
]


_Log = Annotated[
    str,
    Rule(
        "the path of a file from /, or the name of a systemd unit",
        re.compile(r"/.+|[A-Za-z0-9_][^/\s]*").fullmatch,
    ),
]

#: Linux allows 107 bytes.
_Socket = Annotated[
    str,
    Rule(
        "a path from /, with at most 107 bytes",
        lambda path: Path(path).is_absolute() and len(path.encode()) <= 107,
    ),
]


_Program = Annotated[
    str, Rule("the path of a program from /", lambda path: Path(path).is_absolute())
]


@dataclass(frozen=True, slots=True, kw_only=True)
class DecommissioningSettings:
    """Programs that run when the node is decommissioned (docs/deploy/nodes.md). Without one, a person
    does the step.
    """

    #: Moves the node's workload to other nodes.
    move_workload: _Program = ""
    #: Exports the node's data, and prints `file=PATH`.
    export_data: _Program = ""
    #: Deletes the node's data after an emergency. The agent deletes its own keys and files before.
    wipe_data: _Program = ""
    #: How long one call may take. Then the program is killed, and the step has failed.
    timeout_s: Annotated[float, above_zero(86_400)] = 1_800.0


_Port = Annotated[int, Rule("a port from 1 to 65535", lambda port: 1 <= port <= 65_535)]


@dataclass(frozen=True, slots=True, kw_only=True)
class TunnelSettings:
    """What `souverixctl logs` and `port-forward` can reach (docs/use/commands.md)."""

    #: TCP ports of 127.0.0.1, by name, such as `{ ssh = 22 }`. Empty: none can be reached.
    ports: Annotated[dict[_Id, _Port], _FEW] = field(default_factory=dict)
    #: Logs by name: the path of a file, a systemd unit, or "container:NAME". They replace defaults of the same name.
    logs: Annotated[dict[ComponentName, _Log], _FEW] = field(default_factory=dict)
    #: True: also the agent's own log, those of components, and those that may be collected. Not set: these only
    #: for callers whose role a controller has checked.
    default_logs: bool | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class Settings:
    """The settings of one node's agent, or of a relay and its node."""

    #: Id of the node. Empty: the one that the state directory names, or else the certificate.
    node: _Id = ""
    #: Replicas of one controller, tried in turn. The agent learns the others over its link. Required.
    controllers: Annotated[tuple[Address, ...], _FEW] = ()
    #: Enrollment listeners of the controller, or `enrollment_listen` of relays. Empty: an expired certificate is not
    #: recovered, and the node does not wipe itself after an emergency.
    enrollment: Annotated[tuple[Address, ...], _FEW] = ()
    #: Where agents connect. Required for relays, and only for them.
    listen: Address = ""
    #: Where machines behind a relay enroll, and recover their certificates. The relay carries their connections to
    #: `enrollment`. Only for relays. Empty: nowhere.
    enrollment_listen: Address = ""
    #: Directory for backlog, ledger and configuration. It is created if it is missing. Required.
    state_dir: str = ""
    #: Instead of this table, `tls` and the option `--tls` can name a directory with identity.pem and roots.pem. Without
    #: either, there is no TLS, and only loopback addresses are accepted.
    tls: TrustFiles | None = None
    #: Name of a component that has no updater (docs/use/applications.md). Empty: "app", if there is a
    #: `software_version`.
    component_type: ComponentName = ""
    #: Reported version of that component.
    software_version: _Word = ""
    #: Files that the node attests besides its own program: those that decide what it does, not a directory tree.
    measured_files: Annotated[tuple[_File, ...], _FEW] = ()
    #: The firmware's boot log. It is read only if the node's keys are in a TPM (docs/security/hardware.md).
    boot_log: _File = "/sys/kernel/security/tpm0/binary_bios_measurements"
    #: What the fleet configures and updates on this node (docs/use/applications.md).
    components: Components = field(default_factory=dict)
    applications: ApplicationSettings = field(default_factory=ApplicationSettings)
    #: True: a service of its own updates the components (deploy/systemd/souverix-updates.service). Otherwise the agent
    #: starts this process.
    use_updater_service: bool = False
    #: With keys in a TPM: the directory on tmpfs for files with secrets. An updating service adds "-updates" to it.
    #: Empty: /run/NAME-secrets, where NAME is that of the state directory.
    secrets_directory: SecretsDirectory = ""
    uplink: LinkLimits = field(default_factory=LinkLimits)
    decommissioning: DecommissioningSettings = field(default_factory=DecommissioningSettings)
    #: Scripts that operators may run on this node, by name (docs/use/commands.md).
    scripts: Annotated[dict[_Id, _File], _FEW] = field(default_factory=dict)
    #: Logs that operators may collect: paths of files, and names of systemd units.
    logs: Annotated[tuple[_Log, ...], max_entries(16)] = ()
    tunnels: TunnelSettings = field(default_factory=TunnelSettings)
    #: Unix socket on which programs of the node send events. Empty: they cannot.
    event_socket: _Socket = ""
    #: Connect only at intervals, and leave when nothing is left to do: the longest time between two visits, at most 30
    #: days (docs/deploy/nodes.md). 0: stay connected. Not for relays.
    connect_interval_s: Annotated[
        float, Rule("0, or from 1 to 2592000", lambda value: value == 0 or 1 <= value <= 2_592_000)
    ] = 0.0
    #: Heartbeat interval, if the controller does not set one.
    heartbeat_s: _Interval = DEFAULT_HEARTBEAT_S
    #: Time between two inspections of the node. Changes are reported. An applied configuration is reported at once.
    report_interval_s: _Interval = DEFAULT_REPORT_INTERVAL_S
    #: Age of the last report after which the node's state is reported again, even if nothing has changed.
    max_report_age_s: _Interval = DEFAULT_MAX_REPORT_AGE_S
    #: The option `--otlp-endpoint` sets `endpoint`.
    telemetry: TelemetrySettings = field(default_factory=TelemetrySettings)

    @property
    def takes_components(self) -> bool:
        """Whether the node has components, or may get some."""
        return bool(self.components or self.applications.updaters)

    @property
    def unmanaged_versions(self) -> dict[str, str]:
        """The version of the component without an updater, by its name. Empty if the settings declare none."""
        if not (self.component_type or self.software_version):
            return {}
        return {self.component_type or DEFAULT_COMPONENT: self.software_version}


def checked(**values: Any) -> Settings:
    """Returns settings in their declared types. Raises SettingsInvalid."""
    tls = values.get("tls")
    if isinstance(tls, str):
        values["tls"] = TrustFiles.in_directory(Path(tls)) if tls else None
    try:
        return from_table(Settings, values)
    except ValueError as error:
        raise SettingsInvalid(str(error)) from error


def load_settings(file: Path | None, command_line: Mapping[str, Any], *required: str) -> Settings:
    """Returns the settings of a TOML file, overridden by those of the command line.

    None and empty values do not override. Raises SettingsInvalid, also if a required setting is missing.
    """
    table: dict[str, Any] = {}
    if file is not None:
        try:
            table |= read_toml(file)
            checked(**table)
        except (ValueError, SettingsInvalid) as error:
            raise SettingsInvalid(f"{file}: {error}") from error
    table |= {name: value for name, value in command_line.items() if value not in (None, (), {})}
    if endpoint := table.pop("otlp_endpoint", None):
        table["telemetry"] = {**table.get("telemetry", {}), "endpoint": endpoint}
    settings = checked(**table)
    for name in required:
        if not getattr(settings, name):
            option = name.removesuffix("s").replace("_", "-")
            raise SettingsInvalid(f"{name} is required: add --{option}, or {name} in the file")
    for name in settings.unmanaged_versions.keys() & settings.components.keys():
        raise SettingsInvalid(
            f"component_type and software_version describe a component without an updater, but {name} has one: "
            "remove both settings"
        )
    if settings.listen and settings.connect_interval_s:
        raise SettingsInvalid(
            "a relay must stay connected for its nodes: remove connect_interval_s"
        )
    if settings.enrollment_listen and not (settings.enrollment and settings.tls):
        raise SettingsInvalid(
            "enrollment_listen needs TLS, and the controller's enrollment listeners: add --tls and --enrollment"
        )
    for problem in find_port_conflicts(listeners_of(settings)):
        raise SettingsInvalid(problem)
    for address in (*settings.controllers, *filter(None, [settings.listen])):
        if settings.tls is None and not is_loopback(parse_host(address)):
            raise SettingsInvalid(
                f"{address} is not on this machine's loopback: without TLS the agent dials and listens on "
                "127.0.0.0/8, [::1] and localhost only; give it a certificate with --tls DIR"
            )
    return settings


def listeners_of(settings: Settings) -> dict[str, str]:
    """Returns the addresses on which the program listens, by their settings."""
    addresses = {
        "listen": settings.listen,
        "enrollment_listen": settings.enrollment_listen,
        "telemetry.prometheus_address": settings.telemetry.prometheus_address,
    }
    return {setting: address for setting, address in addresses.items() if address}


def split_addresses(_context: object, _option: object, values: Sequence[str]) -> tuple[str, ...]:
    """Splits the addresses in an option of the command line, which are repeated or joined by commas."""
    return tuple(part.strip() for word in values for part in word.split(",") if part.strip())
