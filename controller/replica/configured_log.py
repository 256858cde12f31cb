"""Opens the configured event log store and its archive."""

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
from controller.eventlog.etcd.executable import find_etcd
from controller.eventlog.etcd_layout import as_log_errors
from controller.eventlog.etcd_log import EtcdLog
from controller.eventlog.local_log import EMBEDDED_ETCD_DIR, MEMBER_DIR, SQLITE_FILE, MovedLog, is_shared
from controller.eventlog.membership import ADDRESS_CHANGE_ADVICE, ClusterMember, Membership
from controller.eventlog.port import StoredLog
from controller.eventlog.sqlite_log import SqliteLog
from controller.readmodel.store.connections import StoreConnections
from controller.replica.data_format import DATA_FORMAT, check_data_format
from souverix.files import make_private_directory
from souverix.inputs.secrets import decode_token
from souverix.inputs.text import InputError

_log = logging.getLogger(__name__)


@contextlib.asynccontextmanager
async def open_log(config: ControllerConfig) -> AsyncIterator[ArchivedLog]:
    """Opens the configured store and archive as one log. Raises the same errors as `open_store`."""
    async with open_store(config) as store:
        max_gib = config.history.max_gib
        limit_bytes = int(max_gib * 1024**3) if max_gib is not None else None
        yield ArchivedLog(store, ArchiveDirectory(config.archive_directory), limit_bytes)


@contextlib.asynccontextmanager
async def open_store(config: ControllerConfig) -> AsyncIterator[StoredLog]:
    """Opens the configured store, starting an embedded etcd if etcd is selected without endpoints.

    Raises `LogError`, and `ConfigError` if the configuration is invalid or the log was moved to another store.
    """
    directory = config.controller.data_dir
    check_data_format(directory)
    try:
        _make_private(directory)
        DATA_FORMAT.mark(directory)
    except OSError as error:
        advice = "; free up disk space" if error.errno == errno.ENOSPC else ""
        raise ConfigError(f"failed to create controller.data_dir {directory}: {error.strerror}{advice}") from error
    _require_not_moved(config)
    async with contextlib.AsyncExitStack() as stack:
        log: StoredLog
        if config.log.kind == "sqlite":
            log = SqliteLog(directory / SQLITE_FILE, uuid.uuid4().hex)
        elif config.log.endpoints:
            log = EtcdLog(_build_etcd_access(config.log), config.log.prefix)
        else:
            member = _load_cluster_member(config)
            etcd_directory = directory / (MEMBER_DIR if member else EMBEDDED_ETCD_DIR)
            embedded = EmbeddedEtcd(config.log.etcd_binary, etcd_directory, member)
            await stack.enter_async_context(embedded)
            log = EtcdLog(embedded.access, config.log.prefix, own_directory=etcd_directory)
        stack.push_async_callback(log.close)
        yield log


@contextlib.contextmanager
def lock_data_dir(data_dir: Path) -> Iterator[None]:
    """Locks the data directory, so that neither a controller nor another command can modify it.

    Raises `StoreInUse`, `OSError`, and `ConfigError` if the directory format is unsupported.
    """
    check_data_format(data_dir)
    data_dir.mkdir(mode=0o700, parents=True, exist_ok=True)
    DATA_FORMAT.mark(data_dir)
    lock = StoreConnections(data_dir / "store.sqlite")
    lock.lock()
    try:
        yield
    finally:
        lock.unlock()


def bootstrap_cluster(config: ControllerConfig) -> None:
    """Creates the membership for a new etcd cluster if `log.member_address` is set and none exists yet.

    Raises `OSError`, `LogRequestRejected`.
    """
    if config.log.member_address and read_membership(config) is None:
        Membership.for_new_cluster().write(config.controller.data_dir / MEMBER_DIR)


def read_membership(config: ControllerConfig) -> Membership | None:
    """Reads this replica's etcd cluster membership, if any. Raises `OSError`, `LogRequestRejected`."""
    directory = config.controller.data_dir / MEMBER_DIR
    try:
        return Membership.read(directory)
    except (ValueError, TypeError) as error:
        raise LogRequestRejected(f"failed to parse the etcd membership file in {directory}: {error}") from error


def _load_cluster_member(config: ControllerConfig) -> ClusterMember | None:
    """Returns the etcd member configuration, or None if clustering is not configured.

    Raises `ConfigError` if clustering is configured but this replica has not joined a cluster at its address.
    """
    if not config.log.member_address:
        return None
    membership = read_membership(config)
    if membership is None:
        raise ConfigError(
            f"log.member_address is set, but {config.controller.data_dir} is not a member of an etcd "
            "cluster. Create the cluster on the first replica with `souverix-controller move-log` or "
            "`restore`, then `join` the other replicas"
        )
    name, address = config.controller.replica, config.log.member_address
    if membership.address not in ("", address):
        # etcd would ignore the new address, and wait for a quorum that cannot form.
        raise ConfigError(
            f"log.member_address is {address}, but this replica's etcd member is registered at {membership.address}, "
            f"which cannot be changed; {ADDRESS_CHANGE_ADVICE}"
        )
    return ClusterMember(name, address, member_bind_address(config), membership)


def _require_not_moved(config: ControllerConfig) -> None:
    """Raises `ConfigError` if a local store is configured although the log was moved to a shared etcd."""
    directory = config.controller.data_dir
    if not is_shared(config) and (moved := MovedLog.read(directory)) is not None:
        raise ConfigError(
            f"the log has moved to {moved.prefix} in etcd cluster {moved.target_identity}, but [log] "
            "still points to a local store. Update [log], or rerun `souverix-controller move-log` if "
            f"it was interrupted. To restore a backup into a local store, first move {directory} aside"
        )


def check_log_settings(config: ControllerConfig) -> None:
    """Validates the log configuration without opening the log. Raises `ConfigError`, `LogRequestRejected`."""
    _require_not_moved(config)
    if config.log.kind == "sqlite":
        return
    if not config.log.endpoints:
        _load_cluster_member(config)
        find_etcd(config.log.etcd_binary)
        return
    access = _build_etcd_access(config.log)
    with as_log_errors():
        access.addresses()
        if access.tls is not None:
            access.tls.read()


async def external_log_exists(settings: LogSection) -> bool:
    """Returns whether the etcd at `settings.endpoints` has a log at the prefix. Raises `ConfigError`, `LogError`."""
    log = EtcdLog(_build_etcd_access(settings), settings.prefix)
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
        # A container volume may be owned by root. The umask still keeps the files in it private.
        log_fields = {"directory": str(directory), "error": error.strerror}
        _log.warning("data directory is readable by other users", extra=log_fields)


def _build_etcd_access(settings: LogSection) -> EtcdAccess:
    section = settings.access
    tls = None
    if section.ca:
        tls = TlsFiles(
            Path(section.ca), Path(section.cert) if section.cert else None, Path(section.key) if section.key else None
        )
    password = None
    if section.user:
        try:
            secret = decode_token(Path(section.password_file).read_bytes())
        except OSError as error:
            raise ConfigError(
                f"failed to read log.access.password_file {section.password_file!r}: {error.strerror}"
            ) from error
        except InputError as error:
            raise ConfigError(f"log.access.password_file {section.password_file!r}: {error}") from error
        password = EtcdPassword(section.user, secret)
    return EtcdAccess(settings.endpoints, tls, password, section.allow_lossy_versions)
