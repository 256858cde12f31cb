"""Loads what an agent or a relay loads when it starts. It changes nothing, and works while one runs."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from souverix.diagnosis.findings import CheckOutcome, CheckStep, Finding
from souverix.diagnosis.service import Service, explain_unbindable, explain_unwritable
from souverix.node.errors import SettingsInvalid, StateDirUnusable
from souverix.node.link.certificates import AgentCertificate, certificate_of
from souverix.node.process import AGENT_KINDS, node_of
from souverix.node.settings import (
    AGENT_REQUIRES,
    RELAY_REQUIRES,
    Settings,
    listeners_of,
    load_settings,
)
from souverix.node.storage.statedir import check_owner, open_to_read
from souverix.node.updates.pin_files import why_unprotected
from souverix.settings.toml_file import read_toml
from souverix.telemetry.port import TelemetryUnavailable
from souverix.telemetry.started import import_exporters
from souverix.trust.identity import Kind


@dataclass(frozen=True, slots=True)
class Installation:
    """The agent or the relay of this host, as far as it is known without valid settings."""

    file: Path | None
    #: Those of the command line, which override the file.
    options: Mapping[str, Any]
    is_relay: bool
    state_dir: Path
    service: Service

    @classmethod
    def find(cls, file: Path | None, options: Mapping[str, Any]) -> Installation:
        """A file with `listen` is that of a relay. The default state directory is that of the package's unit."""
        table: dict[str, Any] = {}
        with contextlib.suppress(ValueError):
            table = read_toml(file) if file else {}
        is_relay = "listen" in table
        unit = "souverix-relay" if is_relay else "souverix-node"
        state_dir = Path(str(options["state_dir"] or table.get("state_dir") or f"/var/lib/{unit}"))
        service = Service.find(f"{unit}.service", file or state_dir, state_dir)
        return cls(file, {**options, "state_dir": str(state_dir)}, is_relay, state_dir, service)

    def settings(self) -> Settings:
        """Raises SettingsInvalid."""
        if self.is_relay:
            return load_settings(self.file, self.options, *RELAY_REQUIRES)
        return load_settings(self.file, self.options, *AGENT_REQUIRES)


@dataclass(frozen=True, slots=True)
class Loaded:
    """What the program would run with."""

    settings: Settings
    certificate: AgentCertificate | None
    #: The public key by which the agent proves itself. Empty: it will make one.
    agent_key: bytes


def load(installation: Installation) -> Loaded:
    """Raises OperatorActionRequired and StateUnavailable, as the start would."""
    settings, path = installation.settings(), installation.state_dir
    if problem := explain_unwritable(path):
        raise StateDirUnusable(f"cannot use {path} as state directory: {problem}")
    keys = _agent_keys(path)
    node = node_of(settings, list(keys))
    check_owner(path, list(keys), node)
    certificate = None
    if settings.tls is not None:
        kinds = (Kind.RELAY,) if installation.is_relay else AGENT_KINDS
        certificate = certificate_of(settings.tls, node, kinds)
    for setting, address in listeners_of(settings).items():
        if problem := explain_unbindable(address):
            raise SettingsInvalid(f"{setting} {address} cannot be bound: {problem}")
    try:
        import_exporters(settings.telemetry)
    except TelemetryUnavailable as error:
        raise SettingsInvalid(str(error)) from error
    return Loaded(replace(settings, node=node), certificate, keys.get(node, b""))


def warnings_about(settings: Settings) -> Iterator[Finding]:
    """Yields what would not stop the start, but fail later."""
    hooks = settings.decommissioning
    programs = {
        **{
            f"components.{name}.updater": each.program for name, each in settings.components.items()
        },
        **{
            f"components.{name}.before_change": each.before_change
            for name, each in settings.components.items()
        },
        **{f"scripts.{name}": each for name, each in settings.scripts.items()},
        "decommissioning.move_workload": hooks.move_workload,
        "decommissioning.export_data": hooks.export_data,
        "decommissioning.wipe_data": hooks.wipe_data,
    }
    for setting, program in programs.items():
        if program and not os.access(program, os.X_OK, effective_ids=True):
            message = f"{setting}: {program} is missing, or not executable"
            yield Finding(
                CheckStep.SETTINGS, CheckOutcome.WARNING, message, "install it, or correct the path"
            )
    if settings.applications.updaters and (problem := _why_no_applications(settings)):
        message = f"applications.directory: no application can be added: {problem}"
        cure = (
            "name a directory that only the updating process can write, or set use_updater_service"
        )
        yield Finding(CheckStep.SETTINGS, CheckOutcome.WARNING, message, cure)
    if settings.tls is not None and (
        problem := explain_unwritable(settings.tls.certificate.parent)
    ):
        message = f"tls: the certificate cannot be renewed: {problem}"
        yield Finding(
            CheckStep.SETTINGS, CheckOutcome.WARNING, message, "give the directory to that user"
        )


def _why_no_applications(settings: Settings) -> str:
    directory = Path(settings.applications.directory)
    existing = next(filter(os.path.exists, (directory, *directory.parents)))
    if settings.use_updater_service:
        return why_unprotected(existing)
    return explain_unwritable(directory) or why_unprotected(existing, os.geteuid())


def _agent_keys(state_dir: Path) -> dict[str, bytes]:
    """Returns the public keys of the nodes in a state directory. Raises StateDirUnusable, StateUnavailable."""
    if not (state_dir / "agent.db").exists():
        return {}
    with contextlib.closing(open_to_read(state_dir)) as database:
        rows = database.rows("SELECT node, private_key FROM node ORDER BY node")
    return {
        row["node"]: Ed25519PrivateKey.from_private_bytes(row["private_key"])
        .public_key()
        .public_bytes_raw()
        for row in rows
    }
