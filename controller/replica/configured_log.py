"""Opens the event log that the configuration names, with its archive."""

from __future__ import annotations

import contextlib
import errno
import logging
import uuid
from collections.abc import AsyncIterator, Iterator
from pathlib import Path

from controller.config.file import member_bind_address
from controller.config.sections import ConfigError, ControllerConfig, LogSection
from controller.eventlog.archive.archived_log import ArchivedLog
from controller.eventlog.archive.directory import ArchiveDirectory
from controller.eventlog.embedded_etcd import EmbeddedEtcd
from controller.eventlog.errors import LogRequestRejected
from controller.eventlog.etcd.access import EtcdAccess, EtcdPassword, TlsFiles
from controller.eventlog.etcd.program import find_etcd
from controller.eventlog.etcd_layout import as_log_errors
from controller.eventlog.etcd_log import EtcdLog
from controller.eventlog.local_log import (
    EMBEDDED_ETCD_DIR,
    MEMBER_DIR,
    SQLITE_FILE,
    MovedLog,
    is_shared,
)
from controller.eventlog.membership import ClusterMember, Membership
from controller.eventlog.port import StoredLog
from controller.eventlog.sqlite_log import SqliteLog
from controller.readmodel.store.connections import Connections
from controller.replica.data_format import DATA_FORMAT, check_data_format
from souverix.trust.durable_files import make_private_directory

_log = logging.getLogger(__name__)


@contextlib.asynccontextmanager
async def open_log(config: ControllerConfig) -> AsyncIterator[ArchivedLog]:
    """Opens the configured log and archive. Raises what `open_store` raises."""
    async with open_store(config) as store:
        max_gib = config.history.max_gib
        limit_bytes = int(max_gib * 1024**3) if max_gib is not None else None
        yield ArchivedLog(store, ArchiveDirectory(config.archive_directory), limit_bytes)


@contextlib.asynccontextmanager
async def open_store(config: ControllerConfig) -> AsyncIterator[StoredLog]:
    """Yields the configured store. Without endpoints, starts an embedded etcd.

    Raises `ConfigError`, also if the log has moved away from that store, and `LogError`.
    """
    directory = config.controller.data_dir
    check_data_format(directory)
    try:
        _make_private(directory)
        DATA_FORMAT.mark(directory)
    except OSError as error:
        advice = "; make room on it" if error.errno == errno.ENOSPC else ""
        raise ConfigError(
            f"controller.data_dir {directory} cannot be made: {error.strerror}{advice}"
        ) from error
    _refuse_moved(config)
    async with contextlib.AsyncExitStack() as stack:
        log: StoredLog
        if config.log.kind == "sqlite":
            log = SqliteLog(directory / SQLITE_FILE, uuid.uuid4().hex)
        elif config.log.endpoints:
            log = EtcdLog(_access(config.log), config.log.prefix)
        else:
            member = _member_of(config)
            own = directory / (MEMBER_DIR if member else EMBEDDED_ETCD_DIR)
            embedded = EmbeddedEtcd(config.log.etcd_binary, own, member)
            await stack.enter_async_context(embedded)
            log = EtcdLog(embedded.access, config.log.prefix, own_directory=own)
        stack.push_async_callback(log.close)
        yield log


@contextlib.contextmanager
def locked(data_dir: Path) -> Iterator[None]:
    """Excludes a running controller, and other commands that change its data.

    Raises `StoreInUse`, `OSError`, and `ConfigError` for a directory of another format.
    """
    check_data_format(data_dir)
    data_dir.mkdir(mode=0o700, parents=True, exist_ok=True)
    DATA_FORMAT.mark(data_dir)
    lock = Connections(data_dir / "store.sqlite")
    lock.lock()
    try:
        yield
    finally:
        lock.unlock()


def found_cluster(config: ControllerConfig) -> None:
    """Makes this replica the first member of a new cluster, if its settings ask for one and it has none.

    Raises `OSError`, `LogRequestRejected`.
    """
    if config.log.member_address and membership_of(config) is None:
        Membership.of_new_cluster().write(config.controller.data_dir / MEMBER_DIR)


def membership_of(config: ControllerConfig) -> Membership | None:
    """Returns the cluster to which this replica belongs, or None. Raises `OSError`, `LogRequestRejected`."""
    directory = config.controller.data_dir / MEMBER_DIR
    try:
        return Membership.read(directory)
    except (ValueError, TypeError) as error:
        raise LogRequestRejected(f"the membership in {directory} is unreadable: {error}") from error


def _member_of(config: ControllerConfig) -> ClusterMember | None:
    """Raises `ConfigError` if the settings name a cluster to which this replica does not belong."""
    if not config.log.member_address:
        return None
    membership = membership_of(config)
    if membership is None:
        raise ConfigError(
            f"log.member_address is set, but {config.controller.data_dir} belongs to no cluster. The first replica "
            "begins one with `souverix-controller move-log` or `restore`, and the others `join` it"
        )
    name, address = config.controller.replica, config.log.member_address
    return ClusterMember(name, address, member_bind_address(config), membership)


def _refuse_moved(config: ControllerConfig) -> None:
    """Raises `ConfigError` if the settings name a store from which the log has moved away."""
    directory = config.controller.data_dir
    if not is_shared(config) and (moved := MovedLog.read(directory)) is not None:
        raise ConfigError(
            f"the log has moved to {moved.prefix} in the etcd cluster {moved.target_identity}, but [log] names a store "
            "on this host. Correct [log], or run `souverix-controller move-log` again if it was interrupted. To "
            f"restore a backup into such a store, move {directory} away"
        )


def check_log_settings(config: ControllerConfig) -> None:
    """Loads what opening the log needs, and opens nothing. Raises `ConfigError`, `LogRequestRejected`."""
    _refuse_moved(config)
    if config.log.kind == "sqlite":
        return
    if not config.log.endpoints:
        _member_of(config)
        find_etcd(config.log.etcd_binary)
        return
    access = _access(config.log)
    with as_log_errors():
        access.addresses()
        if access.tls is not None:
            access.tls.read()


async def external_log_exists(settings: LogSection) -> bool:
    """Returns whether the etcd at `settings.endpoints` has a log at the prefix. Raises `ConfigError`, `LogError`."""
    log = EtcdLog(_access(settings), settings.prefix)
    try:
        return await log.exists()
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


def _access(settings: LogSection) -> EtcdAccess:
    section = settings.access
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
        password = EtcdPassword(section.user, secret)
    return EtcdAccess(settings.endpoints, tls, password, section.allow_lossy_versions)
