"""Validates everything that an agent or relay loads at startup. Read-only, and safe to use while the service runs."""

import contextlib
import os
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from souverix.diagnosis.findings import CheckOutcome, CheckStep, Finding
from souverix.diagnosis.service import Service, explain_unbindable, explain_unwritable
from souverix.inputs.toml import read_toml
from souverix.node.errors import SettingsInvalid, StateDirUnusable
from souverix.node.link.certificates import AgentCertificate, load_agent_certificate
from souverix.node.process import AGENT_KINDS, resolve_node_id
from souverix.node.scripts.sources import ScriptSources
from souverix.node.settings import AGENT_REQUIRES, RELAY_REQUIRES, Settings, get_listen_addresses, load_settings
from souverix.node.storage.statedir import check_stored_owner, open_read_only
from souverix.node.updates.declaration import COMPONENTS_DIRECTORY
from souverix.node.updates.pin_files import find_unsafe_permissions, pins_file_path
from souverix.node.updates.records import ComponentRecord, read_record
from souverix.telemetry.port import TelemetryUnavailable
from souverix.telemetry.startup import import_exporters
from souverix.trust.evidence.pins import read_pins
from souverix.trust.identity import Kind

#: Linux reads no more of a #! line.
_MAX_SHEBANG_BYTES = 256

_CRLF_PROBLEM = "has CRLF line endings, which break its #! line"
_CRLF_REMEDY = "convert the file to LF line endings, for example with dos2unix"


@dataclass(frozen=True, slots=True)
class Installation:
    """The agent or relay installed on this host. It can be located even if its configuration is invalid."""

    file: Path | None
    #: Command-line options, which override the configuration file.
    options: Mapping[str, Any]
    is_relay: bool
    state_dir: Path
    service: Service

    @classmethod
    def find(cls, file: Path | None, options: Mapping[str, Any]) -> Installation:
        """Locates the installation. A configuration file that sets `listen` belongs to a relay.

        The state directory defaults to the one used by the packaged systemd unit.
        """
        table: dict[str, Any] = {}
        with contextlib.suppress(ValueError):
            table = read_toml(file) if file else {}
        is_relay = "listen" in table
        unit = "souverix-relay" if is_relay else "souverix-node"
        state_dir = Path(str(options["state_dir"] or table.get("state_dir") or f"/var/lib/{unit}"))
        service = Service.find(f"{unit}.service", file or state_dir, state_dir)
        return cls(file, {**options, "state_dir": str(state_dir)}, is_relay, state_dir, service)

    def read_settings(self) -> Settings:
        """Loads and validates the configuration. Raises SettingsInvalid."""
        if self.is_relay:
            return load_settings(self.file, self.options, *RELAY_REQUIRES)
        return load_settings(self.file, self.options, *AGENT_REQUIRES)


@dataclass(frozen=True, slots=True)
class LoadedInstallation:
    """The configuration and credentials that the service would start with."""

    settings: Settings
    certificate: AgentCertificate | None
    #: The agent's public key. Empty if the agent has not generated a key yet.
    agent_key: bytes


def load_installation(installation: Installation) -> LoadedInstallation:
    """Runs the startup checks. Raises OperatorActionRequired or StateUnavailable if startup would fail."""
    settings, path = installation.read_settings(), installation.state_dir
    check_host(settings)
    keys = _read_agent_keys(path)
    node = resolve_node_id(settings, list(keys))
    certificate = None
    if settings.tls is not None:
        kinds = (Kind.RELAY,) if installation.is_relay else AGENT_KINDS
        certificate = load_agent_certificate(settings.tls, node, kinds)
    return LoadedInstallation(replace(settings, node=node), certificate, keys.get(node, b""))


def check_host(settings: Settings) -> None:
    """Runs the startup checks that need no certificate, so that `join` can run them before it uses its token.

    Raises OperatorActionRequired or StateUnavailable if startup would fail.
    """
    path = Path(settings.state_dir)
    if problem := explain_unwritable(path):
        raise StateDirUnusable(f"cannot use state directory {path}: {problem}")
    if settings.node:  # Otherwise, the agent runs as the node that owns the directory.
        check_stored_owner(path, settings.node)
    for setting, address in get_listen_addresses(settings).items():
        if problem := explain_unbindable(address):
            raise SettingsInvalid(f"{setting}: cannot listen on {address}: {problem}")
    try:
        import_exporters(settings.telemetry)
    except TelemetryUnavailable as error:
        raise SettingsInvalid(str(error)) from error


def find_config_warnings(settings: Settings) -> Iterator[Finding]:
    """Yields warnings about problems that do not prevent startup but will cause failures later."""
    hooks = settings.decommissioning
    programs = {
        **{f"components.{name}.updater": component.program for name, component in settings.components.items()},
        **{
            f"components.{name}.before_change": component.before_change
            for name, component in settings.components.items()
        },
        "decommissioning.move_workload": hooks.move_workload,
        "decommissioning.export_data": hooks.export_data,
        "decommissioning.wipe_data": hooks.wipe_data,
    }
    for setting, program in programs.items():
        if program and not os.access(program, os.X_OK, effective_ids=True):
            message = f"{setting}: {program} is missing or not executable"
            yield Finding(
                CheckStep.SETTINGS, CheckOutcome.WARNING, message, "install the executable or correct the path"
            )
        elif program and _has_crlf_shebang(Path(program)):
            yield _warning(f"{setting}: {program} {_CRLF_PROBLEM}", _CRLF_REMEDY)
    for name, component in settings.components.items():
        if (directory := component.environment.get("DIRECTORY")) and _is_missing(directory):
            message = f"components.{name}: DIRECTORY {directory} does not exist, so the component cannot be updated"
            yield _warning(message, "create the directory or correct the path")
    # The scripts of releases are not part of the configuration, and their problems are reported to the controller.
    without_releases = replace(settings.service_settings, scripts=replace(settings.scripts, allow_releases=False))
    sources = ScriptSources(without_releases, Path(settings.state_dir))
    for problem in sources.list_scripts().problems:
        yield _warning(f"scripts.directories: {problem}", "see docs/reference/scripts.md")
    for script in filter(_has_crlf_shebang, sources.list_programs()):
        yield _warning(f"scripts.directories: {script} {_CRLF_PROBLEM}", _CRLF_REMEDY)
    if settings.applications.updaters and (problem := _find_applications_problem(settings)):
        message = f"applications.directory: cannot install applications: {problem}"
        remedy = "use a directory that is writable only by the user that runs updates, or set use_updater_service"
        yield Finding(CheckStep.SETTINGS, CheckOutcome.WARNING, message, remedy)
    if settings.tls is not None and (problem := explain_unwritable(settings.tls.certificate.parent)):
        message = f"tls: cannot renew the certificate: {problem}"
        yield Finding(
            CheckStep.SETTINGS, CheckOutcome.WARNING, message, "make the service user the owner of the directory"
        )


def _has_crlf_shebang(program: Path) -> bool:
    """Returns whether a program's #! line ends with a carriage return, which the kernel reads as part of the line."""
    try:
        with program.open("rb") as file:
            line = file.readline(_MAX_SHEBANG_BYTES)
    except OSError:
        return False
    return line.startswith(b"#!") and line.endswith(b"\r\n")


def _is_missing(path: str) -> bool:
    """Returns whether a path is known not to exist. The updater service may reach paths that the agent cannot."""
    try:
        Path(path).stat()
    except OSError as error:
        return isinstance(error, FileNotFoundError)
    return False


def _find_applications_problem(settings: Settings) -> str:
    directory = Path(settings.applications.directory)
    nearest_existing_path = next(filter(os.path.exists, (directory, *directory.parents)))
    if settings.use_updater_service:
        return find_unsafe_permissions(nearest_existing_path)
    return explain_unwritable(directory) or find_unsafe_permissions(nearest_existing_path, os.geteuid())


def _read_agent_keys(state_dir: Path) -> dict[str, bytes]:
    """Returns the public agent key of each node in a state directory. Raises StateDirUnusable, StateUnavailable."""
    if not (state_dir / "agent.db").exists():
        return {}
    with contextlib.closing(open_read_only(state_dir)) as database:
        rows = database.rows("SELECT node, private_key FROM node ORDER BY node")
    return {
        row["node"]: Ed25519PrivateKey.from_private_bytes(row["private_key"]).public_key().public_bytes_raw()
        for row in rows
    }


def find_pin_warnings(settings_file: Path | None, settings: Settings) -> Iterator[Finding]:
    """Yields warnings about invalid pins and components without a pinned signer. Neither prevents startup."""
    if settings_file is None or not os.path.lexists(file := pins_file_path(settings_file)):
        return
    try:
        pins = read_pins(file.read_bytes())
        if settings.use_updater_service and (problem := find_unsafe_permissions(file)):
            raise ValueError(problem)
    except (OSError, ValueError) as error:
        message = f"cannot use {file}, so all releases will be rejected: {error}"
        yield _warning(message, "fix the file; it must be owned by root and have mode 0644")
        return
    for name in settings.components:
        if not pins.covers(name):
            message = (
                f"{file} has no signer for component {name}, so its releases are installed without "
                "signature verification"
            )
            yield _warning(message, "add the component to a signer's `components` list")
        elif problem := _read_reported_problem(Path(settings.state_dir), name):
            yield _warning(f"cannot install releases of {name}: {problem}", "see docs/security/supply-chain.md")


def _read_reported_problem(state_dir: Path, component: str) -> str:
    """Returns the signer pin error stored in a component's record, or an empty string if there is none."""
    with contextlib.suppress(OSError, ValueError):
        record = read_record(state_dir / COMPONENTS_DIRECTORY / component, ComponentRecord)
        if record is not None and record.verification is not None:
            return record.verification.pins.problem
    return ""


def _warning(message: str, remedy: str) -> Finding:
    return Finding(CheckStep.SETTINGS, CheckOutcome.WARNING, message, remedy)
