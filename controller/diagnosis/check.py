"""Loads what a replica loads when it starts, by assembling one that is never started.

It changes nothing, and works while the replica runs: the assembled one has a scratch directory and an empty log.
"""

from __future__ import annotations

import contextlib
import os
import shutil
import tempfile
from collections.abc import Iterator
from dataclasses import dataclass, replace
from pathlib import Path

from controller import app
from controller.config.differences import find_config_mismatches
from controller.config.file import listen_addresses
from controller.config.named_files import list_referenced_files
from controller.config.sections import ConfigError, ControllerConfig, LogSection
from controller.features.peers.bootstrap import load_genesis
from controller.pki.authority_files import read_authorities, unpublished_file
from controller.pki.root_of_trust import check_roots
from controller.readmodel.store.connections import StoreError
from controller.readmodel.store.inspection import read_stored_state
from controller.replica.configured_log import check_log_settings
from controller.replica.continuity import witness_in
from controller.replica.data_format import check_data_format
from controller.replica.replica import Replica
from controller.replica.tree_position import position_problems
from controller.sync.strategy import Strategy, strategy_of
from souverix.diagnosis.findings import Finding, Outcome, Step
from souverix.diagnosis.service import why_not_here, why_unwritable
from souverix.pkcs11.keys import Pkcs11Key
from souverix.telemetry.port import TelemetryUnavailable
from souverix.telemetry.settings import TelemetrySettings
from souverix.telemetry.started import import_exporters
from souverix.trust.channels import ClientTls
from souverix.trust.files import Credentials


@dataclass(frozen=True, slots=True)
class Loaded:
    """What the replica would run with."""

    #: None without TLS.
    credentials: Credentials | None
    strategy: Strategy
    #: What would not stop the start, and what could not be tested.
    findings: list[Finding]
    #: The key of its authority, if that is in a PKCS#11 token.
    pkcs11_key: Pkcs11Key | None = None

    def tls(self, levels_up: int = 0) -> ClientTls | None:
        """Returns the TLS settings to dial this controller, or one above it."""
        own = self.credentials
        return ClientTls.of(own, own.controller_name(levels_up)) if own else None


async def load(config: ControllerConfig) -> Loaded:
    """Raises `ConfigError` and `LogError`, as the start would."""
    check_data_format(config.controller.data_dir)
    _check_host(config)
    check_log_settings(config)
    for problem in position_problems(config):
        raise ConfigError(problem)
    with tempfile.TemporaryDirectory(prefix="souverix-check-") as scratch:
        try:
            async with app.assemble(_in_scratch(config, Path(scratch))) as host:
                replica = host.replica
                findings = [*_compare_with_log(config, replica), *_later_failures(config)]
                credentials = replica.credentials.current if replica.credentials else None
                key = host.issuer.authority().key if host.issuer else None
                named = key if isinstance(key, Pkcs11Key) else None
                return Loaded(credentials, strategy_of(replica), findings, named)
        except ConfigError as error:
            raise ConfigError(
                str(error).replace(scratch, str(config.controller.data_dir))
            ) from error


def _check_host(config: ControllerConfig) -> None:
    """Checks what the assembled replica leaves alone. Raises `ConfigError`."""
    directories = {
        "controller.data_dir": config.controller.data_dir,
        "log.archive_dir": config.archive_directory,
    }
    if config.history.copies and "://" not in config.history.copies:
        directories["history.copies"] = Path(config.history.copies)
    for setting, directory in directories.items():
        if problem := why_unwritable(directory):
            raise ConfigError(f"{setting}: {problem}")
    for setting, address in listen_addresses(config).items():
        if problem := why_not_here(address):
            raise ConfigError(f"{setting} {address} cannot be bound: {problem}")
    try:
        import_exporters(config.telemetry)
    except TelemetryUnavailable as error:
        raise ConfigError(str(error)) from error


def _in_scratch(config: ControllerConfig, scratch: Path) -> ControllerConfig:
    """Returns the configuration with all that a replica writes to in `scratch`. Raises `ConfigError`."""
    data_dir, copies = config.controller.data_dir, config.history.copies
    for file in list_referenced_files(config):
        if file.path.is_relative_to(data_dir):
            copy = scratch / file.path.relative_to(data_dir)
            copy.parent.mkdir(parents=True, exist_ok=True)
            try:
                with contextlib.suppress(FileNotFoundError):
                    shutil.copy(file.path, copy)
            except OSError as error:
                raise ConfigError(f"{file.path} cannot be read: {error.strerror}") from error
    return replace(
        config,
        controller=replace(config.controller, data_dir=scratch),
        log=LogSection(kind="sqlite"),
        history=replace(config.history, copies=copies if "://" in copies else ""),
        telemetry=TelemetrySettings(),
    )


def _compare_with_log(config: ControllerConfig, replica: Replica) -> Iterator[Finding]:
    """Does what the start does once it knows the log, by the replica's stored copy of it. Raises `ConfigError`."""
    data_dir, state = config.controller.data_dir, replica.state
    store = data_dir / "store.sqlite"
    has_run = store.exists() or witness_in(data_dir).load() is not None
    # A replica that has never run may find the log of others.
    is_known = not has_run and not config.log.endpoints
    if has_run:
        try:
            read_stored_state(store, state)
            is_known = True
        except StoreError as error:
            yield Finding(Step.SETTINGS, Outcome.UNTESTED, f"not compared with the log: {error}")
    check_roots(state, config)
    try:
        _load_first_facts(replica)
    except ConfigError as error:
        if is_known:
            raise
        yield _warning(str(error), "correct it, unless the log has its content already")
    for difference in find_config_mismatches(config, state):
        yield _warning(*difference.message.rsplit("; ", 1))


def _load_first_facts(replica: Replica) -> None:
    """Loads the files whose content the leader would write to the log. Raises `ConfigError`."""
    config, state, credentials = replica.config, replica.state, replica.credentials
    own_domain = config.controller.domain
    if config.trust.genesis and own_domain not in state.authority.records:
        load_genesis(replica)
    if file := unpublished_file(config, state):
        read_authorities(file, credentials)


def _later_failures(config: ControllerConfig) -> Iterator[Finding]:
    for file in list_referenced_files(config):
        if not file.is_optional and not os.path.exists(file.path):
            yield _warning(
                f"{file.setting}: {file.path} is missing", "put it back, or correct the setting"
            )
    if config.backup.directory and (problem := why_unwritable(Path(config.backup.directory))):
        yield _warning(f"backup.directory: {problem}", "give the directory to that user")


def _warning(message: str, cure: str = "") -> Finding:
    return Finding(Step.SETTINGS, Outcome.WARNING, message, cure)
