"""Opens the event log that the configuration names, with its archive."""

from __future__ import annotations

import contextlib
import logging
import uuid
from collections.abc import AsyncIterator
from pathlib import Path

from controller.config.sections import ConfigError, ControllerConfig
from controller.eventlog.archive.archived_log import ArchivedLog
from controller.eventlog.archive.directory import ArchiveDirectory
from controller.eventlog.embedded_etcd import EmbeddedEtcd, find_etcd
from controller.eventlog.etcd.access import Access, Password, TlsFiles
from controller.eventlog.etcd_layout import as_log_errors
from controller.eventlog.etcd_log import EtcdLog
from controller.eventlog.port import StoredLog
from controller.eventlog.sqlite_log import SqliteLog
from souverix.trust.durable_files import make_private_directory

_log = logging.getLogger(__name__)


@contextlib.asynccontextmanager
async def open_log(config: ControllerConfig) -> AsyncIterator[ArchivedLog]:
    """Opens the configured log and archive. Without endpoints, starts an embedded etcd. Raises `ConfigError`."""
    directory = config.controller.data_dir
    try:
        _make_private(directory)
    except OSError as error:
        raise ConfigError(
            f"controller.data_dir {directory} cannot be made: {error.strerror}"
        ) from error
    async with contextlib.AsyncExitStack() as stack:
        log: StoredLog
        if config.log.kind == "sqlite":
            log = SqliteLog(directory / "log.sqlite", uuid.uuid4().hex)
        elif config.log.endpoints:
            log = EtcdLog(_access(config), config.log.prefix)
        else:
            embedded = EmbeddedEtcd(config.log.etcd_binary, directory / "etcd")
            await stack.enter_async_context(embedded)
            log = EtcdLog(embedded.access, config.log.prefix, own_directory=directory / "etcd")
        stack.push_async_callback(log.close)
        max_gib = config.history.max_gib
        limit_bytes = int(max_gib * 1024**3) if max_gib is not None else None
        yield ArchivedLog(log, ArchiveDirectory(config.archive_directory), limit_bytes)


def check_log_settings(config: ControllerConfig) -> None:
    """Loads what opening the log needs, and opens nothing. Raises `ConfigError`, `LogRefused`."""
    if config.log.kind == "sqlite":
        return
    if not config.log.endpoints:
        find_etcd(config.log.etcd_binary)
        return
    access = _access(config)
    with as_log_errors():
        access.addresses()
        if access.tls is not None:
            access.tls.read()


async def reach_log(config: ControllerConfig) -> None:
    """Reads from the etcd at `log.endpoints`. Raises `ConfigError`, `LogError`."""
    log = EtcdLog(_access(config), config.log.prefix)
    try:
        await log.exists()
    finally:
        await log.close()


def _make_private(directory: Path) -> None:
    try:
        make_private_directory(directory)
    except PermissionError as error:
        if not directory.is_dir():
            raise
        # A volume of a container can belong to root. The umask keeps the files in it private.
        fields = {"directory": str(directory), "error": error.strerror}
        _log.warning("data directory is readable by other users", extra=fields)


def _access(config: ControllerConfig) -> Access:
    section = config.log.access
    tls = None
    if section.ca:
        tls = TlsFiles(
            Path(section.ca),
            Path(section.cert) if section.cert else None,
            Path(section.key) if section.key else None,
        )
    password = None
    if section.user:
        try:
            secret = Path(section.password_file).read_text().strip()
        except OSError as error:
            raise ConfigError(
                f"log.access.password_file {section.password_file!r} cannot be read: {error.strerror}"
            ) from error
        password = Password(section.user, secret)
    return Access(config.log.endpoints, tls, password, section.allow_lossy_versions)
