"""Validates a configuration by assembling a replica without starting it.

The assembled replica uses a temporary directory and an empty log, so the check is read-only and safe to run next to a
live replica.
"""

import contextlib
import os
import shutil
import tempfile
from collections.abc import Iterator
from dataclasses import dataclass, replace
from pathlib import Path

from controller import app
from controller.config.file import listen_addresses
from controller.config.mismatches import find_config_mismatches
from controller.config.referenced_files import list_referenced_files
from controller.config.sections import ConfigError, ControllerConfig, LogSection
from controller.features.peers.bootstrap import load_genesis
from controller.pki.ca_files import read_ca_file, unpublished_file
from controller.pki.root_of_trust import check_roots
from controller.readmodel.store.connections import StoreError
from controller.readmodel.store.inspection import read_stored_state
from controller.replica.configured_log import check_log_settings
from controller.replica.continuity import get_last_seen_head_file
from controller.replica.data_format import check_data_format
from controller.replica.replica import Replica
from controller.replica.tree_position import position_problems
from controller.sync.strategy import EffectiveSyncStrategy, get_effective_sync_strategy
from souverix.diagnosis.findings import CheckOutcome, CheckStep, Finding
from souverix.diagnosis.service import explain_unbindable, explain_unwritable
from souverix.pkcs11.keys import Pkcs11Key
from souverix.telemetry.port import TelemetryUnavailable
from souverix.telemetry.settings import TelemetrySettings
from souverix.telemetry.startup import import_exporters
from souverix.trust.channels import ClientTls
from souverix.trust.files import Credentials


@dataclass(frozen=True, slots=True)
class StartupCheckResult:
    """The credentials and sync strategy that the replica would use, and any findings from loading them."""

    #: None without TLS.
    credentials: Credentials | None
    strategy: EffectiveSyncStrategy
    #: Warnings that would not prevent startup, and checks that were skipped.
    findings: list[Finding]
    #: The CA key, if it is stored in a PKCS#11 token.
    pkcs11_key: Pkcs11Key | None = None

    def tls(self, levels_up: int = 0) -> ClientTls | None:
        """Returns the TLS settings for connecting to this controller, or to its ancestor `levels_up` levels higher."""
        credentials = self.credentials
        return ClientTls.from_credentials(credentials, credentials.controller_name(levels_up)) if credentials else None


async def check_startup(config: ControllerConfig) -> StartupCheckResult:
    """Loads everything that a replica needs at startup. Raises the same `ConfigError` or `LogError` as
    startup would.
    """
    check_data_format(config.controller.data_dir)
    _check_host(config)
    check_log_settings(config)
    for problem in position_problems(config):
        raise ConfigError(problem)
    with tempfile.TemporaryDirectory(prefix="souverix-check-") as scratch_dir:
        try:
            async with app.assemble(_redirect_to_scratch(config, Path(scratch_dir))) as host:
                replica = host.replica
                findings = [*_compare_with_log(config, replica), *_find_runtime_problems(config)]
                credentials = replica.credentials.current if replica.credentials else None
                key = host.issuer.current_ca().key if host.issuer else None
                pkcs11_key = key if isinstance(key, Pkcs11Key) else None
                return StartupCheckResult(credentials, get_effective_sync_strategy(replica), findings, pkcs11_key)
        except ConfigError as error:
            raise ConfigError(str(error).replace(scratch_dir, str(config.controller.data_dir))) from error


def _check_host(config: ControllerConfig) -> None:
    """Checks directories, listen addresses and exporters, which the temporary replica skips. Raises `ConfigError`."""
    directories = {"controller.data_dir": config.controller.data_dir, "log.archive_dir": config.archive_directory}
    if config.history.copies and "://" not in config.history.copies:
        directories["history.copies"] = Path(config.history.copies)
    for setting, directory in directories.items():
        if problem := explain_unwritable(directory):
            raise ConfigError(f"{setting}: {problem}")
    for setting, address in listen_addresses(config).items():
        if problem := explain_unbindable(address):
            raise ConfigError(f"{setting} {address} cannot be bound: {problem}")
    try:
        import_exporters(config.telemetry)
    except TelemetryUnavailable as error:
        raise ConfigError(str(error)) from error


def _redirect_to_scratch(config: ControllerConfig, scratch_dir: Path) -> ControllerConfig:
    """Copies key files to `scratch_dir` and returns a configuration that writes only to that directory. Raises
    `ConfigError`.
    """
    data_dir, copies = config.controller.data_dir, config.history.copies
    for file in list_referenced_files(config):
        if file.path.is_relative_to(data_dir):
            scratch_path = scratch_dir / file.path.relative_to(data_dir)
            scratch_path.parent.mkdir(parents=True, exist_ok=True)
            try:
                with contextlib.suppress(FileNotFoundError):
                    shutil.copy(file.path, scratch_path)
            except OSError as error:
                raise ConfigError(f"failed to read {file.path}: {error.strerror}") from error
    return replace(
        config,
        controller=replace(config.controller, data_dir=scratch_dir),
        log=LogSection(kind="sqlite"),
        history=replace(config.history, copies=copies if "://" in copies else ""),
        telemetry=TelemetrySettings(),
    )


def _compare_with_log(config: ControllerConfig, replica: Replica) -> Iterator[Finding]:
    """Runs the startup checks that depend on the event log, using the replica's local store. Raises `ConfigError`."""
    data_dir, state = config.controller.data_dir, replica.state
    store = data_dir / "store.sqlite"
    has_run_before = store.exists() or get_last_seen_head_file(data_dir).load() is not None
    # On its first start, a replica with an external etcd may find a log that other replicas have written.
    is_log_content_known = not has_run_before and not config.log.endpoints
    if has_run_before:
        try:
            read_stored_state(store, state)
            is_log_content_known = True
        except StoreError as error:
            yield Finding(
                CheckStep.SETTINGS,
                CheckOutcome.UNTESTED,
                f"could not compare the configuration with the event log: {error}",
            )
    check_roots(state, config)
    try:
        _load_bootstrap_files(replica)
    except ConfigError as error:
        if is_log_content_known:
            raise
        yield _warning(str(error), "fix the file, unless its contents are already in the event log")
    for mismatch in find_config_mismatches(config, state):
        yield _warning(*mismatch.message.rsplit("; ", 1))


def _load_bootstrap_files(replica: Replica) -> None:
    """Loads the genesis and CA files that the leader would write to the event log. Raises `ConfigError`."""
    config, state, credentials = replica.config, replica.state, replica.credentials
    own_domain = config.controller.domain
    if config.trust.genesis and own_domain not in state.authority.records:
        load_genesis(replica)
    if file := unpublished_file(config, state):
        read_ca_file(file, credentials)


def _find_runtime_problems(config: ControllerConfig) -> Iterator[Finding]:
    """Yields warnings for missing files and an unwritable backup directory."""
    for file in list_referenced_files(config):
        if not file.is_optional and not os.path.exists(file.path):
            yield _warning(f"{file.setting}: {file.path} is missing", "restore the file or correct the setting")
    if config.backup.directory and (problem := explain_unwritable(Path(config.backup.directory))):
        yield _warning(f"backup.directory: {problem}", "make the service user the owner of the directory")


def _warning(message: str, remedy: str = "") -> Finding:
    return Finding(CheckStep.SETTINGS, CheckOutcome.WARNING, message, remedy)
