"""Agent and relay configuration. See `souverix.settings.declaration` for how settings are declared.

Without TLS, only loopback addresses are allowed, because anyone on the network path could read reports and forge
commands.
"""

import re
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Annotated, Any

from souverix.inputs.toml import read_toml
from souverix.node.errors import SettingsInvalid
from souverix.node.updates.declaration import (
    ApplicationSettings,
    ComponentName,
    Components,
    ScriptSettings,
    SecretsDirectory,
    UpdaterServiceSettings,
)
from souverix.payloads.link_limits import LinkLimits
from souverix.settings.addresses import Address, find_port_conflicts, is_loopback, parse_host
from souverix.settings.applications import DEFAULT_COMPONENT
from souverix.settings.declaration import Rule, above_zero, from_table, max_entries
from souverix.telemetry.settings import TelemetrySettings
from souverix.trust.files import TrustFiles
from souverix.typed_values import ID

DEFAULT_HEARTBEAT_S = 5.0

#: Upper bound on how long a connected node takes to report a change.
DEFAULT_REPORT_INTERVAL_S = 300.0

#: Four reports a day add little to the event log, and limit how long an undetected lost report leaves stale data.
DEFAULT_MAX_REPORT_AGE_S = 6 * 3600.0

#: The required settings for agents and relays.
AGENT_REQUIRES = ("controllers", "state_dir")
RELAY_REQUIRES = ("node", "listen", *AGENT_REQUIRES)

_ENTRY_LIMIT = max_entries(64)

_Id = Annotated[str, Rule(ID.expected, ID.accepts, is_public=True)]

_Word = Annotated[
    str, Rule("at most 128 printable characters", lambda word: len(word) <= 128 and word.isprintable(), is_public=True)
]

#: A node reports at least once a day.
_Interval = Annotated[float, above_zero(86_400)]

#: Part names in an attestation statement are limited to 256 bytes.
_File = Annotated[
    str,
    Rule(
        "an absolute file path of at most 256 bytes",
        lambda path: Path(path).is_absolute() and 1 < len(path.encode()) <= 256,
    ),
]


_Log = Annotated[
    str, Rule("an absolute file path or a systemd unit name", re.compile(r"/.+|[A-Za-z0-9_][^/\s]*").fullmatch)
]

#: Linux limits Unix socket paths to 107 bytes.
_Socket = Annotated[
    str,
    Rule("an absolute path of at most 107 bytes", lambda path: Path(path).is_absolute() and len(path.encode()) <= 107),
]


_Program = Annotated[str, Rule("the absolute path of an executable", lambda path: Path(path).is_absolute())]


@dataclass(frozen=True, slots=True, kw_only=True)
class DecommissioningSettings:
    """Hooks that run when the node is decommissioned (docs/deploy/nodes.md). A step without a hook is manual."""

    #: Executable that moves the node's workload to other nodes.
    move_workload: _Program = ""
    #: Executable that exports the node's data and prints `file=PATH`.
    export_data: _Program = ""
    #: Executable that deletes the node's data in an emergency wipe, after the agent has deleted its own keys and files.
    wipe_data: _Program = ""
    #: Timeout for each hook. When it expires, the hook is killed and the step fails.
    timeout_s: Annotated[float, above_zero(86_400)] = 1_800.0


_Port = Annotated[int, Rule("a port from 1 to 65535", lambda port: 1 <= port <= 65_535)]


@dataclass(frozen=True, slots=True, kw_only=True)
class TunnelSettings:
    """The logs and ports exposed to `souverixctl logs` and `port-forward` (docs/use/commands.md)."""

    #: Named TCP ports on 127.0.0.1 that can be forwarded, such as `{ ssh = 22 }`. By default, no port is exposed.
    ports: Annotated[dict[_Id, _Port], _ENTRY_LIMIT] = field(default_factory=dict)
    #: Named logs. Each value is a file path, a systemd unit or "container:NAME", and overrides a default log of the
    #: same name.
    logs: Annotated[dict[ComponentName, _Log], _ENTRY_LIMIT] = field(default_factory=dict)
    #: Whether to also expose the agent's log, the component logs and the logs in the top-level `logs` setting. If
    #: unset, they are exposed only when a controller has authorized the caller with RBAC.
    default_logs: bool | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class Settings:
    """The configuration of a node agent or a relay."""

    #: Node ID. Defaults to the ID in the state directory, or else the ID in the certificate.
    node: _Id = ""
    #: Controller replica or relay addresses, tried in order. The agent learns other replicas after connecting.
    #: Required.
    controllers: Annotated[tuple[Address, ...], _ENTRY_LIMIT] = ()
    #: Addresses of the controller's enrollment listeners, or of relays' `enrollment_listen`. If empty, automatic
    #: recovery of expired certificates and emergency wipe are disabled.
    enrollment: Annotated[tuple[Address, ...], _ENTRY_LIMIT] = ()
    #: Address on which a relay listens for agents. Required for relays, and not used by agents.
    listen: Address = ""
    #: Address on which a relay accepts enrollment and certificate recovery connections, which it proxies to
    #: `enrollment`. Disabled if empty.
    enrollment_listen: Address = ""
    #: Directory for the report backlog, command ledger and applied configuration. Created if missing. Required.
    state_dir: str = ""
    #: TLS files. Instead of a table, `tls` or `--tls` can be a directory that contains identity.pem and roots.pem. If
    #: unset, TLS is disabled and only loopback addresses are allowed.
    tls: TrustFiles | None = None
    #: Name of an unmanaged component, which has no updater (docs/use/applications.md). Defaults to "app" if
    #: `software_version` is set.
    component_type: ComponentName = ""
    #: Version to report for the unmanaged component.
    software_version: _Word = ""
    #: Files to include in attestation in addition to the agent's own code. List individual files, not directories.
    measured_files: Annotated[tuple[_File, ...], _ENTRY_LIMIT] = ()
    #: Path of the firmware's measured boot log. Used only if the node's keys are in a TPM (docs/security/hardware.md).
    boot_log: _File = "/sys/kernel/security/tpm0/binary_bios_measurements"
    #: The components that Souverix configures and updates on this node (docs/use/applications.md).
    components: Components = field(default_factory=dict)
    applications: ApplicationSettings = field(default_factory=ApplicationSettings)
    #: Whether a separate systemd service (deploy/systemd/souverix-updates.service) updates components and runs scripts.
    #: If false, both happen in child processes of the agent.
    use_updater_service: bool = False
    #: The tmpfs directory for files that contain secrets, used if the node's keys are in a TPM. A separate updater
    #: service appends "-updates". Defaults to /run/NAME-secrets, where NAME is the state directory's name.
    secrets_directory: SecretsDirectory = ""
    uplink: LinkLimits = field(default_factory=LinkLimits)
    decommissioning: DecommissioningSettings = field(default_factory=DecommissioningSettings)
    scripts: ScriptSettings = field(default_factory=ScriptSettings)
    #: Logs that operators may collect, as file paths or systemd unit names.
    logs: Annotated[tuple[_Log, ...], max_entries(16)] = ()
    tunnels: TunnelSettings = field(default_factory=TunnelSettings)
    #: Unix socket for receiving events from local processes. Disabled if empty.
    event_socket: _Socket = ""
    #: Maximum time between scheduled connections, up to 30 days (docs/deploy/nodes.md). If set, the agent disconnects
    #: whenever it is idle. If 0, it stays connected. Not supported for relays.
    connect_interval_s: Annotated[
        float, Rule("0, or from 1 to 2592000", lambda value: value == 0 or 1 <= value <= 2_592_000)
    ] = 0.0
    #: Whether the link is up for only seconds at a time (docs/deploy/nodes.md). If set, the agent attempts a connection
    #: every two seconds while packets are dropped. Not supported for relays.
    opportunistic: bool = False
    #: Heartbeat interval, if the controller does not set one.
    heartbeat_s: _Interval = DEFAULT_HEARTBEAT_S
    #: Interval for checking the node for changes to report. Applied configuration is reported immediately.
    report_interval_s: _Interval = DEFAULT_REPORT_INTERVAL_S
    #: Maximum time between state reports, even if nothing has changed.
    max_report_age_s: _Interval = DEFAULT_MAX_REPORT_AGE_S
    #: The `--otlp-endpoint` option overrides `endpoint`.
    telemetry: TelemetrySettings = field(default_factory=TelemetrySettings)

    @property
    def manages_components(self) -> bool:
        """Whether the node has components or allows policies to add them."""
        return bool(self.components or self.applications.updaters)

    @property
    def service_settings(self) -> UpdaterServiceSettings:
        """The part of these settings that the updater service uses."""
        return UpdaterServiceSettings(
            components=self.components,
            applications=self.applications,
            scripts=self.scripts,
            secrets_directory=self.secrets_directory,
        )

    @property
    def unmanaged_versions(self) -> dict[str, str]:
        """Maps the unmanaged component's name to its version. Empty if none is configured."""
        if not (self.component_type or self.software_version):
            return {}
        return {self.component_type or DEFAULT_COMPONENT: self.software_version}


def parse_settings(**values: Any) -> Settings:
    """Validates raw values and converts them to `Settings`. Raises SettingsInvalid."""
    tls = values.get("tls")
    if isinstance(tls, str):
        values["tls"] = TrustFiles.in_directory(Path(tls)) if tls else None
    try:
        return from_table(Settings, values)
    except ValueError as error:
        raise SettingsInvalid(str(error)) from error


def load_settings(file: Path | None, command_line: Mapping[str, Any], *required: str) -> Settings:
    """Loads settings from a TOML file and applies command-line overrides.

    Overrides that are None or empty are ignored. Raises SettingsInvalid if a setting is invalid or a `required` setting
    is missing.
    """
    table: dict[str, Any] = {}
    if file is not None:
        try:
            table |= read_toml(file)
            parse_settings(**table)
        except (ValueError, SettingsInvalid) as error:
            raise SettingsInvalid(f"{file}: {error}") from error
    table |= {name: value for name, value in command_line.items() if value not in (None, (), {})}
    if endpoint := table.pop("otlp_endpoint", None):
        table["telemetry"] = {**table.get("telemetry", {}), "endpoint": endpoint}
    settings = parse_settings(**table)
    for name in required:
        if not getattr(settings, name):
            option = name.removesuffix("s").replace("_", "-")
            raise SettingsInvalid(f"{name} is required; pass --{option} or set `{name}` in the configuration file")
    for name in settings.unmanaged_versions.keys() & settings.components.keys():
        raise SettingsInvalid(
            f"component_type and software_version apply only to unmanaged components, but {name} has "
            "an updater; remove both settings"
        )
    if settings.listen and settings.connect_interval_s:
        raise SettingsInvalid("connect_interval_s is not supported for relays, which must stay connected")
    if settings.listen and settings.opportunistic:
        raise SettingsInvalid("opportunistic is not supported for relays; use an opportunistic zone at this site")
    if settings.enrollment_listen and not (settings.enrollment and settings.tls):
        raise SettingsInvalid(
            "enrollment_listen requires TLS and the controller's enrollment addresses; set --tls and --enrollment"
        )
    for problem in find_port_conflicts(get_listen_addresses(settings)):
        raise SettingsInvalid(problem)
    for address in (*settings.controllers, *filter(None, [settings.listen])):
        if settings.tls is None and not is_loopback(parse_host(address)):
            raise SettingsInvalid(
                f"{address} is not a loopback address; without TLS, only 127.0.0.0/8, [::1] and "
                "localhost are allowed. Provide a certificate with --tls DIR"
            )
    return settings


def get_listen_addresses(settings: Settings) -> dict[str, str]:
    """Returns the configured listen addresses, keyed by setting name."""
    addresses = {
        "listen": settings.listen,
        "enrollment_listen": settings.enrollment_listen,
        "telemetry.prometheus_address": settings.telemetry.prometheus_address,
    }
    return {setting: address for setting, address in addresses.items() if address}
