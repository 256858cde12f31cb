"""Installs a new controller's files and systemd service on this host.

The configuration file is written last. Until it exists, the installation can be retried; once it exists, nothing is
overwritten.

The service user owns `data_dir` and its parent and could plant symlinks in them, so root drops to that user's
permissions before working in those directories.
"""

import asyncio
import contextlib
import hashlib
import json
import os
import pwd
import shutil
import time
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, fields
from pathlib import Path
from typing import Any, Self

import click
from cryptography import x509

from controller.config.file import load_config
from controller.config.referenced_files import KEY_DIRECTORY, ReferencedFile
from controller.config.sections import ConfigError, ControllerConfig
from controller.eventlog.errors import LogError
from controller.install.log_options import LogOptions, log_options
from controller.pki.domain_keys import new_seed, seed_entry_name
from controller.pki.key_store import CA_ENTRY, KeyStore, ca_to_pem
from controller.pki.signing import Ed25519Signer
from controller.replica.continuity import LAST_SEEN_HEAD_FILE
from controller.replica.data_format import check_data_format
from controller.scheduling.steady_clock import utc_now
from federation.events.identifiers import get_controller_id_for_domain
from souverix.diagnosis.service import Service, explain_unwritable
from souverix.dial.proxies import join_host_port
from souverix.join.errors import JoinRejected, JoinUnavailable
from souverix.join.listener import PinnedRoots, call_controller
from souverix.join.service import SETTINGS_DIRECTORY, is_systemd_managed, start_service
from souverix.join.token import Token
from souverix.pkcs11.keys import ensure_ca_key
from souverix.pkcs11.options import new_key_option
from souverix.pkcs11.uri import KeyUri
from souverix.settings.addresses import is_host, is_ip_address, is_loopback
from souverix.settings.options import combined, option
from souverix.trust.ca import IssuingCa, ServerNames
from souverix.trust.errors import TrustError
from souverix.trust.files import read_roots, write_file
from souverix.trust.identity import Kind
from souverix.trust.keys import TlsKey, new_tls_key, to_pem

#: The service user, which the packages create.
SERVICE_USER = "souverix"

#: The directory that the systemd unit makes writable for the service.
DATA_ROOT = Path("/var/lib/souverix")

#: This path exists if the service from Debian's etcd-server package is enabled.
DEBIAN_ETCD_SERVICE = Path("/etc/systemd/system/multi-user.target.wants/etcd.service")

#: Suffixes of the configuration and environment files that the packaged units read. The agent's unit runs as root.
_READ_BY_UNITS = (".toml", ".env")

_TOKEN_DIGEST_FILE = "join-token.sha256"  # noqa: S105 a file name

#: Polling interval while a command waits.
POLL_INTERVAL_S = 0.5

#: With this wildcard, gRPC also listens on all IPv6 addresses.
_ALL_ADDRESSES = "0.0.0.0"  # noqa: S104 every listener requires TLS

_CONFIG_TEMPLATE = """\
# Controller for domain {domain}. Reference: /usr/share/doc/souverix-controller/reference/settings.md
[controller]
id = {id}
domain = {quoted_domain}
data_dir = {data_dir}

[listen]
# The DNS name or IP address that clients use to reach this host.
host = {host}
address = {address}
# Accepts enrollment requests with a join token.
enrollment_address = {enrollment_address}

# To change the backend, or before adding replicas, run `souverix-controller move-log`.
[log]
{log}
# The controller certificate and the domain's CA are stored in data_dir/keys.
[tls]
[ca]
{ca_settings}
# With open enrollment, a node still needs a join token or an admitted TPM to obtain a certificate.
[agents]
enrollment = "open"

# Backups run daily. Prefer a directory on another disk.
[backup]
directory = {backup_dir}
encrypt_to = {backup_key}
"""


def _validate_host(_context: object, _option: object, host: str) -> str:
    if not is_host(host):
        raise click.BadParameter(f"{host!r} is not a DNS name or IP address that other hosts can connect to")
    return host


# `check_host` reports missing permissions, with more helpful advice than click.
_DIRECTORY = click.Path(path_type=Path, file_okay=False, readable=False, resolve_path=True)
_PORT = click.IntRange(1, 65535)

#: The command-line options that populate `Installation`.
installation_options = combined(
    option(
        "--host HOST",
        "DNS name or IP address that clients use to reach this host.",
        required=True,
        callback=_validate_host,
    ),
    option("--port PORT", "Port for agents, users and other controllers.", type=_PORT, default=7443),
    option("--enrollment-port PORT", "Port for enrollment with a join token.", type=_PORT, default=7444),
    option(
        "--config-dir DIR", "Directory for the configuration file.", type=_DIRECTORY, default=str(SETTINGS_DIRECTORY)
    ),
    option(
        "--data-root DIR",
        "Base directory for the event log and keys, which are stored in a subdirectory named after the domain.",
        type=_DIRECTORY,
        default=str(DATA_ROOT),
    ),
    option(
        "--backup-dir DIR",
        "Directory for backups. If you change this or --data-root, add the path to ReadWritePaths= "
        "in the systemd unit.",
        type=_DIRECTORY,
        default="/var/backups/souverix",
    ),
    log_options,
    new_key_option("--ca-key", "the domain's CA key", for_service=True),
    option("--no-start", "Do not start the service."),
    option(
        "--wait SECONDS",
        "How long to wait for a controller to respond.",
        "wait_s",
        type=click.FloatRange(min=0),
        default=120.0,
    ),
)


@dataclass(frozen=True, slots=True)
class Installation:
    """The installation of one controller on this host. Call its methods inside `report_errors`."""

    domain: str
    host: str
    port: int
    enrollment_port: int
    config_dir: Path
    data_root: Path
    backup_dir: Path
    no_start: bool
    wait_s: float
    log: LogOptions
    ca_key: KeyUri | None = None

    @classmethod
    def from_options(cls, domain: str, **options: Any) -> Self:
        """Creates the installation for `domain` from the parsed `installation_options`."""
        log = LogOptions(**{field.name: options.pop(field.name) for field in fields(LogOptions)})
        return cls(domain, log=log, **options)

    @property
    def config_file(self) -> Path:
        """The configuration file that the controller's systemd unit reads."""
        return self.config_dir / f"{self.domain}.toml"

    @property
    def data_dir(self) -> Path:
        """The directory that contains the event log and keys."""
        return self.data_root / self.domain

    @property
    def staging_dir(self) -> Path:
        """The directory for temporary installation files. Its presence marks `data_dir` as not yet in use."""
        return self.data_dir / "unfinished"

    def load_existing_config(self) -> ControllerConfig | None:
        """Loads the existing configuration file, if there is one.

        Raises:
            click.ClickException: If its data directory no longer exists, as happens when the package is purged.
        """
        if not self.config_file.exists():
            return None
        config = load_config(self.config_file)
        check_data_format(config.controller.data_dir)
        if not Path(config.controller.data_dir).exists():
            raise click.ClickException(
                f"{self.config_file} is left over from a previous installation: its data directory "
                f"{config.controller.data_dir} does not exist. Move the file elsewhere and rerun this "
                "command; nothing was changed"
            )
        return config

    def preflight(self) -> dict[str, Any]:
        """Checks that a new controller can be installed, and returns its `[log]` settings. Changes nothing.

        Call it before creating keys or using a token.
        """
        self.check_host()
        with as_service_user():
            self.check_log_files()
            return self.log.resolve_settings(self.domain)

    def check_log_files(self) -> None:
        """Raises `LogRequestRejected` if the systemd sandbox would prevent the controller from reading the etcd binary
        or credentials.
        """
        if is_systemd_managed(self.config_file):
            self.log.check_visible_to_unit()

    def check_host(self) -> None:
        """Checks the ports and directories.

        Raises:
            click.UsageError: If the two ports are the same.
            click.ClickException: If a directory is not writable or already belongs to a controller.
        """
        if self.port == self.enrollment_port:
            raise click.UsageError("--port and --enrollment-port must differ")
        for directory in (self.config_dir, self.data_dir, self.backup_dir):
            if problem := explain_unwritable(directory):
                raise click.ClickException(
                    f"cannot write {directory}: {problem}. Run this command as root, or choose other directories "
                    "with --config-dir, --data-root and --backup-dir. To try Souverix without root, run "
                    "`souverix-controller dev`."
                )
        if self.config_file.exists():
            raise click.ClickException(f"{self.config_file} already exists; nothing was changed")
        has_run = (self.data_dir / LAST_SEEN_HEAD_FILE).exists()
        if has_run or (any(self.data_dir.glob("*")) and not self.staging_dir.exists()):
            raise click.ClickException(f"{self.data_dir} already contains controller data; nothing was changed")

    def create_directories(self) -> None:
        """Creates the directories. Call `check_host` first."""
        for directory in (self.config_dir, self.data_root, self.backup_dir.parent):
            make_public_directory(directory)
        for directory in (self.data_dir, self.backup_dir):
            make_service_directory(directory, service_user_id())
        with as_service_user():
            self.staging_dir.mkdir(mode=0o700, exist_ok=True)

    def record_token(self, token: Token) -> None:
        """Stores the join token's digest, so that `was_joined_with` can recognize a rerun of the same command."""
        with as_service_user():
            write_file(self.data_dir / _TOKEN_DIGEST_FILE, _compute_token_digest(token), private=True)

    def was_joined_with(self, token: Token) -> bool:
        """Returns whether this host was installed with `token`."""
        file = self.data_dir / _TOKEN_DIGEST_FILE
        with as_service_user():
            return file.exists() and file.read_bytes() == _compute_token_digest(token)

    def ensure_pkcs11_ca_key(self) -> TlsKey | None:
        """Opens or creates the CA key in its PKCS#11 token as the service user. Returns None without `--ca-key`."""
        if self.ca_key is None:
            return None
        with as_service_user():
            return ensure_ca_key(self.ca_key)

    def write_keys(self, signer: Ed25519Signer, ca: IssuingCa, roots: Sequence[x509.Certificate]) -> None:
        """Creates the key store with the signing key, the CA, the trusted roots and a new replica certificate."""
        with as_service_user():
            shutil.rmtree(self.data_dir / KEY_DIRECTORY, ignore_errors=True)
            store = KeyStore(self.data_dir)
            seed_entry = seed_entry_name(get_controller_id_for_domain(self.domain))
            store.initialize(signer, {CA_ENTRY: ca_to_pem(ca), seed_entry: new_seed()})
            self.write_certificate(store, ca, get_controller_id_for_domain(self.domain))
            store.write_roots(roots)

    def write_certificate(self, store: KeyStore, ca: IssuingCa, name: str) -> None:
        """Issues and stores this replica's certificate. `name` is the controller ID."""
        key = new_tls_key()
        # Clients verify the domain's server name. The CA is not permitted to issue for the host's own DNS name.
        servers = ServerNames(ip=[self.host] if is_ip_address(self.host) else [])
        leaf = ca.issue(key.public_key(), Kind.CONTROLLER, name, utc_now(), servers=servers)
        store.write_identity(to_pem(key), (leaf, *ca.intermediates))

    def write_public_file(self, name: str, content: bytes) -> str:
        """Writes a world-readable file to the configuration directory and returns its path."""
        path = self.config_dir / f"{self.domain}-{name}"
        write_file(path, content, private=False)
        path.chmod(0o644)
        return str(path)

    def write_config(self, backup_key: str, log: Mapping[str, Any], sections: Mapping[str, Mapping[str, Any]]) -> None:
        """Writes the configuration file from the template plus `sections`. This must be the last file written."""
        values = {
            "id": get_controller_id_for_domain(self.domain),
            "quoted_domain": self.domain,
            "data_dir": self.data_dir,
            "host": self.host,
            "address": self.bind_address(self.port),
            "enrollment_address": self.bind_address(self.enrollment_port),
            "backup_dir": self.backup_dir,
            "backup_key": backup_key,
        }
        ca_settings = f"key = {_format_toml_value(self.ca_key)}\n" if self.ca_key else ""
        text = _CONFIG_TEMPLATE.format(
            domain=self.domain,
            ca_settings=ca_settings,
            log=_format_toml_lines(log),
            **{name: _format_toml_value(value) for name, value in values.items()},
        )
        for section, settings in sections.items():
            if lines := _format_toml_lines(settings):
                text += f"\n[{section}]\n{lines}"
        self.load_draft(text)
        write_file(self.config_file, text.encode(), private=True, replace=False)

    def load_draft(self, text: str) -> ControllerConfig:
        """Validates the configuration `text` by loading it as the service user, and returns the result."""
        draft = self.staging_dir / self.config_file.name
        with as_service_user():
            write_file(draft, text.encode(), private=True)
            return load_config(draft)

    def finish(self) -> None:
        """Makes the configuration file readable by the service and removes temporary files. Idempotent."""
        if not self.staging_dir.exists():
            return
        # Not world-readable, because a configuration copied from another replica may contain secret URLs.
        grant_service_read_access(self.config_file, service_user_id())
        with as_service_user():
            shutil.rmtree(self.staging_dir)

    def start(self) -> bool:
        """Starts the service and waits for it to respond. Returns False if the operator must start it manually.

        Raises `click.ClickException` if the service does not respond.
        """
        self._explain_log()
        unit = f"souverix-controller@{self.domain}"
        if self.no_start or not start_service(unit, self.config_file):
            print_status(f"start the controller with: souverix-controller run --config {self.config_file}")
            return False
        try:
            asyncio.run(self._wait_until_ready())
        except JoinUnavailable as error:
            raise click.ClickException(
                f"{unit} was started but is not responding ({error}); see journalctl --unit {unit}"
            ) from error
        print_status(f"{unit} is running")
        return True

    def _explain_log(self) -> None:
        """Tells the operator about the managed etcd, and about an unused system etcd service."""
        log = load_config(self.config_file).log
        if log.is_supervised_etcd:
            print_status(f"the event log is stored in etcd: the controller supervises {log.etcd_binary}")
        if not log.endpoints and DEBIAN_ETCD_SERVICE.exists():
            print_status(
                "this controller does not use the system's etcd.service. If nothing else uses it, "
                "disable it with: systemctl disable --now etcd"
            )

    async def _wait_until_ready(self) -> None:
        async def do_nothing(*_: object) -> None:
            """Does nothing. Connecting has already verified the listener's identity."""

        address = self.bind_address(self.enrollment_port).replace(_ALL_ADDRESSES, "127.0.0.1")
        pinned = PinnedRoots(roots=read_roots(KeyStore(self.data_dir).tls_files.roots))
        deadline_s = time.monotonic() + self.wait_s
        while True:
            try:
                return await call_controller([address], self.domain, pinned, do_nothing)
            except JoinUnavailable:
                if time.monotonic() > deadline_s:
                    raise
            await asyncio.sleep(POLL_INTERVAL_S)

    def bind_address(self, port: int) -> str:
        """Returns the bind address for a listener on `port`."""
        # Bind all addresses: a host name often resolves to loopback locally, and behind NAT the advertised address is
        # not assigned to any local interface.
        return join_host_port(self.host if is_loopback(self.host) else _ALL_ADDRESSES, port)


def _compute_token_digest(token: Token) -> bytes:
    return hashlib.sha256(token.secret.encode()).hexdigest().encode()


def service_user_id() -> int | None:
    """Returns the service user's UID, or None if this process is not root or the user does not exist."""
    try:
        return pwd.getpwnam(SERVICE_USER).pw_uid if os.geteuid() == 0 else None
    except KeyError:
        return None


def as_service_user() -> contextlib.AbstractContextManager[str]:
    """Returns a context manager that switches to the service user if this process is root."""
    return Service("", service_user_id(), {}).as_user()


def grant_service_read_access(file: Path, user_id: int | None) -> None:
    """Makes a file in a root-owned directory readable by the service, but not by other users. Raises `OSError`."""
    if user_id is not None:
        os.chown(file, -1, _primary_group_id(user_id))
    file.chmod(0o640)


def write_to_config_dir(file: ReferencedFile, data: bytes, config_dir: Path, user_id: int | None) -> bool:
    """Creates a file for the service in the configuration directory, if its untrusted path is safe for root to write.

    Args:
        file: The destination, and whether it is secret.
        data: The file contents.
        config_dir: The directory that the destination must be in.
        user_id: The service user, who is given read access to a secret file. None leaves the ownership unchanged.

    Returns:
        False, without writing anything, if the path could be used for privilege escalation.

    Raises:
        OSError: If the file already exists or cannot be written.
    """
    if not _is_safe_config_path(file.path, config_dir):
        return False
    make_public_directory(file.path.parent)
    write_file(file.path, data, private=file.is_secret, replace=False)
    if file.is_secret:
        grant_service_read_access(file.path, user_id)
    else:
        file.path.chmod(0o644)
    return True


def _is_safe_config_path(path: Path, config_dir: Path) -> bool:
    """Returns whether an untrusted path is safe to write.

    The path must be under `config_dir`, must pass only through real directories owned by the current user, and must not
    be a file that a systemd unit reads.
    """
    parents = [parent for parent in path.parents if parent.is_relative_to(config_dir)]
    return (
        bool(parents)
        and ".." not in path.parts
        and path.suffix not in _READ_BY_UNITS
        and not any(parent.is_symlink() for parent in parents)
        and all(parent.stat().st_uid == os.geteuid() for parent in parents if parent.exists())
    )


def _primary_group_id(user_id: int) -> int:
    try:
        return pwd.getpwuid(user_id).pw_gid
    except KeyError:
        return user_id


def make_public_directory(directory: Path) -> None:
    """Creates a directory and any missing parents with mode 0755. Raises `OSError`."""
    umask = os.umask(0o022)
    try:
        directory.mkdir(parents=True, exist_ok=True)
    finally:
        os.umask(umask)


def make_service_directory(directory: Path, user_id: int | None) -> None:
    """Creates a directory and, if it is empty, makes the service user its owner.

    Does not follow symlinks. Raises `OSError`.
    """
    directory.mkdir(mode=0o700, exist_ok=True)
    if user_id is not None and not directory.is_symlink():
        descriptor = os.open(directory, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW)
        try:
            if not os.listdir(descriptor):
                os.fchown(descriptor, user_id, _primary_group_id(user_id))
        finally:
            os.close(descriptor)


def make_unit_data_directory(data_dir: Path, service: Service) -> None:
    """Creates the data directory of another user's systemd unit, as systemd would. Raises `OSError`."""
    if service.is_other_user and service.unit and data_dir.is_relative_to(DATA_ROOT):
        make_service_directory(DATA_ROOT, service.user_id)
        # After `init`, root owns the parent directory until the unit first starts.
        if data_dir.parent == DATA_ROOT and data_dir.name != "..":
            make_service_directory(data_dir, service.user_id)


def _format_toml_value(value: object) -> str:
    """Formats a string, path or list of strings as a TOML value."""
    return json.dumps(value, default=str, ensure_ascii=False)


def _format_toml_lines(settings: Mapping[str, Any]) -> str:
    return "".join(f"{name} = {_format_toml_value(value)}\n" for name, value in settings.items() if value)


def print_status(text: str) -> None:
    """Prints a message to stderr. Standard output is reserved for machine-readable output."""
    click.echo(text, err=True)


@contextlib.contextmanager
def report_errors() -> Iterator[None]:
    """Converts expected operational errors to `click.ClickException`."""
    try:
        yield
    except (JoinRejected, JoinUnavailable, TrustError, ConfigError, LogError, OSError) as error:
        raise click.ClickException(str(error)) from error
