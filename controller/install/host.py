"""The files and the service of a new controller on this host.

The settings file is written last. Until it exists, an installation can be repeated; afterwards nothing is overwritten.

The service's user owns `data_dir` and the directory above, and can put links there. So root works in them only with
that user's rights.
"""

from __future__ import annotations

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
from controller.config.named_files import KEY_DIRECTORY, ReferencedFile
from controller.config.sections import ConfigError, ControllerConfig
from controller.eventlog.errors import LogError
from controller.install.log_options import LogOptions, log_options
from controller.pki.domain_keys import new_seed, seed_entry_of
from controller.pki.key_store import AUTHORITY, KeyStore, authority_pem
from controller.pki.signing import Ed25519Signer
from controller.replica.continuity import WITNESS_FILE
from controller.replica.data_format import check_data_format
from controller.scheduling.steady_clock import utc_now
from federation.events.identifiers import controller_id_of
from souverix.diagnosis.service import Service, why_unwritable
from souverix.join.errors import JoinRefused, JoinUnavailable
from souverix.join.listener import Pinned, ask_controller
from souverix.join.service import SETTINGS_DIRECTORY, is_service, start_service
from souverix.join.token import Token
from souverix.pkcs11.keys import (
    ensure_authority_key,
)
from souverix.pkcs11.options import new_key_option
from souverix.pkcs11.uri import KeyUri
from souverix.settings.addresses import address_of, is_host, is_ip_address, is_loopback
from souverix.settings.options import combined, option
from souverix.trust.authority import Authority, ServerNames
from souverix.trust.errors import TrustError
from souverix.trust.files import read_roots, write_file
from souverix.trust.identity import Kind
from souverix.trust.keys import TlsKey, new_tls_key, to_pem

#: The user of the service, as the packages create it.
SERVICE_USER = "souverix"

#: The directory that the unit lets the service write.
DATA_ROOT = Path("/var/lib/souverix")

#: Exists while the service of Debian's etcd-server package is enabled.
DEBIAN_ETCD_SERVICE = Path("/etc/systemd/system/multi-user.target.wants/etcd.service")

#: The units of the packages take settings and variables from such files. That of the agent runs as root.
_READ_BY_UNITS = (".toml", ".env")

_TOKEN_DIGEST_FILE = "join-token.sha256"  # noqa: S105 a file name

#: Pause between two questions while a command waits, in seconds.
PAUSE_S = 0.5

#: gRPC also listens on all IPv6 addresses for it.
_ALL_ADDRESSES = "0.0.0.0"  # noqa: S104 every listener demands TLS

_SETTINGS = """\
# The controller of {domain}. All settings: /usr/share/doc/souverix-controller/reference/settings.md
[controller]
id = {id}
domain = {quoted_domain}
data_dir = {data_dir}

[listen]
# How others reach this host.
host = {host}
address = {address}
# For those who come with a token.
enrollment_address = {enrollment_address}

# To change the backend, or before adding replicas, run `souverix-controller move-log`.
[log]
{log}
# Its certificate and the authority of its domain are in data_dir/keys.
[tls]
[ca]
{authority}
# A node needs a certificate, and so a token or an admitted TPM.
[agents]
enrollment = "open"

# Every day. Best on another disk.
[backup]
directory = {backup_dir}
encrypt_to = {backup_key}
"""


def _checked_host(_context: object, _option: object, host: str) -> str:
    if not is_host(host):
        raise click.BadParameter(f"{host!r} is no DNS name or IP address that others can dial")
    return host


# `check_host` reports missing permissions, with more helpful advice than click.
_DIRECTORY = click.Path(path_type=Path, file_okay=False, readable=False, resolve_path=True)
_PORT = click.IntRange(1, 65535)

#: The options of `Installation`.
installation_options = combined(
    option(
        "--host HOST",
        "DNS name or IP address by which others reach this host.",
        required=True,
        callback=_checked_host,
    ),
    option("--port PORT", "For agents, people and controllers.", type=_PORT, default=7443),
    option("--enrollment-port PORT", "For those who come with a token.", type=_PORT, default=7444),
    option(
        "--config-dir DIR", "For the settings.", type=_DIRECTORY, default=str(SETTINGS_DIRECTORY)
    ),
    option(
        "--data-root DIR",
        "For log and keys, which get a directory with the domain's id in it.",
        type=_DIRECTORY,
        default=str(DATA_ROOT),
    ),
    option(
        "--backup-dir DIR",
        "For backups. The unit must name another one in ReadWritePaths=, as it must another --data-root.",
        type=_DIRECTORY,
        default="/var/backups/souverix",
    ),
    log_options,
    new_key_option("--ca-key", "the key of the domain's authority", for_service=True),
    option("--no-start", "Do not start the service."),
    option(
        "--wait SECONDS",
        "How long to wait for an answer.",
        "wait_s",
        type=click.FloatRange(min=0),
        default=120.0,
    ),
)


@dataclass(frozen=True, slots=True)
class Installation:
    """One controller on this host. Its methods raise the errors that `reported` turns into messages."""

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
        """Returns the installation of `domain` that the values of `installation_options` describe."""
        log = LogOptions(**{field.name: options.pop(field.name) for field in fields(LogOptions)})
        return cls(domain, log=log, **options)

    @property
    def settings_file(self) -> Path:
        """The file that the unit of this controller reads."""
        return self.config_dir / f"{self.domain}.toml"

    @property
    def data_dir(self) -> Path:
        """The directory of log and keys."""
        return self.data_root / self.domain

    @property
    def unfinished(self) -> Path:
        """The directory for what is needed only until the settings are written. It marks `data_dir` as unused."""
        return self.data_dir / "unfinished"

    def earlier_settings(self) -> ControllerConfig | None:
        """Returns the settings, if there are any. Raises `click.ClickException` if they have outlived their data, as
        they do when the package is purged.
        """
        if not self.settings_file.exists():
            return None
        config = load_config(self.settings_file)
        check_data_format(config.controller.data_dir)
        if not Path(config.controller.data_dir).exists():
            raise click.ClickException(
                f"{self.settings_file} is left from a controller whose data is gone: {config.controller.data_dir} "
                "does not exist. Move the file away, and repeat this command; nothing was changed"
            )
        return config

    def preflight(self) -> dict[str, Any]:
        """Checks that a new controller can be installed, and returns its `[log]` settings. Changes nothing.

        Call it before creating keys or using a token.
        """
        self.check_host()
        with as_service():
            self.check_log_files()
            return self.log.checked_settings(self.domain)

    def check_log_files(self) -> None:
        """Raises `LogRefused` if systemd will run the controller, and hide a file that its log needs."""
        if is_service(self.settings_file):
            self.log.check_visible_to_unit()

    def check_host(self) -> None:
        """Raises `click.UsageError` for equal ports, and `click.ClickException` for an unwritable or used directory."""
        if self.port == self.enrollment_port:
            raise click.UsageError("--port and --enrollment-port must differ")
        for directory in (self.config_dir, self.data_dir, self.backup_dir):
            if problem := why_unwritable(directory):
                raise click.ClickException(
                    f"cannot write {directory}: {problem}. Run this command as root, or choose other directories "
                    "with --config-dir, --data-root and --backup-dir. To try Souverix without root, run "
                    "`souverix-controller dev`."
                )
        if self.settings_file.exists():
            raise click.ClickException(f"{self.settings_file} exists already; nothing was changed")
        has_run = (self.data_dir / WITNESS_FILE).exists()
        if has_run or (any(self.data_dir.glob("*")) and not self.unfinished.exists()):
            raise click.ClickException(
                f"{self.data_dir} has the data of a controller; nothing was changed"
            )

    def begin(self) -> None:
        """Creates the directories, which `check_host` must have accepted."""
        for directory in (self.config_dir, self.data_root, self.backup_dir.parent):
            make_public_directory(directory)
        for directory in (self.data_dir, self.backup_dir):
            make_for_service(directory, service_user_id())
        with as_service():
            self.unfinished.mkdir(mode=0o700, exist_ok=True)

    def record_token(self, token: Token) -> None:
        """Stores a digest of the join token, by which `was_joined_with` recognizes a repeated command."""
        with as_service():
            write_file(self.data_dir / _TOKEN_DIGEST_FILE, _digest_of(token), private=True)

    def was_joined_with(self, token: Token) -> bool:
        """Tells whether this host was installed with `token`."""
        file = self.data_dir / _TOKEN_DIGEST_FILE
        with as_service():
            return file.exists() and file.read_bytes() == _digest_of(token)

    def key_in_pkcs11(self) -> TlsKey | None:
        """Returns the authority's key, as the service will reach it. None if it shall be in a file."""
        if self.ca_key is None:
            return None
        with as_service():
            return ensure_authority_key(self.ca_key)

    def write_keys(
        self, signer: Ed25519Signer, authority: Authority, roots: Sequence[x509.Certificate]
    ) -> None:
        """Stores the keys, with a certificate for this replica."""
        with as_service():
            shutil.rmtree(self.data_dir / KEY_DIRECTORY, ignore_errors=True)
            store = KeyStore(self.data_dir)
            seed_entry = seed_entry_of(controller_id_of(self.domain))
            store.begin(signer, {AUTHORITY: authority_pem(authority), seed_entry: new_seed()})
            self.write_certificate(store, authority, controller_id_of(self.domain))
            store.write_roots(roots)

    def write_certificate(self, store: KeyStore, authority: Authority, name: str) -> None:
        """Issues and stores the certificate of this replica. `name` is the id of its controller."""
        key = new_tls_key()
        # Others ask for the name of the domain. No authority may name the host's own DNS name.
        servers = ServerNames(ip=[self.host] if is_ip_address(self.host) else [])
        leaf = authority.issue(key.public_key(), Kind.CONTROLLER, name, utc_now(), servers=servers)
        store.write_identity(to_pem(key), (leaf, *authority.intermediates))

    def write_public_file(self, name: str, content: bytes) -> str:
        """Writes a file beside the settings, and returns its path."""
        path = self.config_dir / f"{self.domain}-{name}"
        write_file(path, content, private=False)
        path.chmod(0o644)
        return str(path)

    def write_settings(
        self, backup_key: str, log: Mapping[str, Any], sections: Mapping[str, Mapping[str, Any]]
    ) -> None:
        """Writes the settings that every controller has, and further sections. Call it when all else is written."""
        values = {
            "id": controller_id_of(self.domain),
            "quoted_domain": self.domain,
            "data_dir": self.data_dir,
            "host": self.host,
            "address": self.bound(self.port),
            "enrollment_address": self.bound(self.enrollment_port),
            "backup_dir": self.backup_dir,
            "backup_key": backup_key,
        }
        authority = f"key = {_toml(self.ca_key)}\n" if self.ca_key else ""
        text = _SETTINGS.format(
            domain=self.domain,
            authority=authority,
            log=_toml_lines(log),
            **{n: _toml(v) for n, v in values.items()},
        )
        for section, settings in sections.items():
            if lines := _toml_lines(settings):
                text += f"\n[{section}]\n{lines}"
        self.load_draft(text)
        write_file(self.settings_file, text.encode(), private=True, replace=False)

    def load_draft(self, text: str) -> ControllerConfig:
        """Returns settings as the service would load them."""
        draft = self.unfinished / self.settings_file.name
        with as_service():
            write_file(draft, text.encode(), private=True)
            return load_config(draft)

    def finish(self) -> None:
        """Lets the service read its settings, and removes what is not needed any more, unless that was done before."""
        if not self.unfinished.exists():
            return
        # Not for all users: the settings that a replica gets may have secret URLs.
        let_service_read(self.settings_file, service_user_id())
        with as_service():
            shutil.rmtree(self.unfinished)

    def start(self) -> bool:
        """Starts the service, and waits until it answers. Returns False if the operator must start the controller.

        Raises `click.ClickException` if it does not answer.
        """
        self._explain_log()
        unit = f"souverix-controller@{self.domain}"
        if self.no_start or not start_service(unit, self.settings_file):
            say(f"start it with: souverix-controller run --config {self.settings_file}")
            return False
        try:
            asyncio.run(self._wait_until_it_answers())
        except JoinUnavailable as error:
            raise click.ClickException(
                f"{unit} is started, but does not answer ({error}); see journalctl --unit {unit}"
            ) from error
        say(f"{unit} runs")
        return True

    def _explain_log(self) -> None:
        log = load_config(self.settings_file).log
        if log.is_supervised_etcd:
            say(f"the event log is stored in etcd: the controller supervises {log.etcd_binary}")
        if not log.endpoints and DEBIAN_ETCD_SERVICE.exists():
            say(
                "this controller does not use the system's etcd.service. If nothing else does, disable it with: "
                "systemctl disable --now etcd"
            )

    async def _wait_until_it_answers(self) -> None:
        async def ask_nothing(*_: object) -> None:
            """The listener has proved its identity by now."""

        address = self.bound(self.enrollment_port).replace(_ALL_ADDRESSES, "127.0.0.1")
        pinned = Pinned(roots=read_roots(KeyStore(self.data_dir).tls_files.roots))
        deadline_s = time.monotonic() + self.wait_s
        while True:
            try:
                return await ask_controller([address], self.domain, pinned, ask_nothing)
            except JoinUnavailable:
                if time.monotonic() > deadline_s:
                    raise
            await asyncio.sleep(PAUSE_S)

    def bound(self, port: int) -> str:
        """Returns the address that a listener with this port binds."""
        # A host's own name often resolves to loopback there, and behind NAT it does not have the address that others
        # dial.
        return address_of(self.host if is_loopback(self.host) else _ALL_ADDRESSES, port)


def _digest_of(token: Token) -> bytes:
    return hashlib.sha256(token.secret.encode()).hexdigest().encode()


def service_user_id() -> int | None:
    """Returns the service's user. None if we are not root, or if there is no package, and so no such user."""
    try:
        return pwd.getpwnam(SERVICE_USER).pw_uid if os.geteuid() == 0 else None
    except KeyError:
        return None


def as_service() -> contextlib.AbstractContextManager[str]:
    """Runs a block with the rights of the service's user, if we are root."""
    return Service("", service_user_id(), {}).as_user()


def let_service_read(file: Path, user_id: int | None) -> None:
    """Lets the service read a file in a directory of root, and no other user. Raises `OSError`."""
    if user_id is not None:
        os.chown(file, -1, _group_of(user_id))
    file.chmod(0o640)


def write_beside_settings(
    file: ReferencedFile, data: bytes, config_dir: Path, user_id: int | None
) -> bool:
    """Writes a new file for the service to read. Returns False if its place would give rights to whoever has chosen it.

    Raises `OSError`.
    """
    if not _is_beside_settings(file.path, config_dir):
        return False
    make_public_directory(file.path.parent)
    write_file(file.path, data, private=file.is_secret, replace=False)
    if file.is_secret:
        let_service_read(file.path, user_id)
    else:
        file.path.chmod(0o644)
    return True


def _is_beside_settings(path: Path, config_dir: Path) -> bool:
    """Tells whether a path is in or below `config_dir`, behind directories of ours alone, and is read by no unit."""
    below = [each for each in path.parents if each.is_relative_to(config_dir)]
    return (
        bool(below)
        and ".." not in path.parts
        and path.suffix not in _READ_BY_UNITS
        and not any(each.is_symlink() for each in below)
        and all(each.stat().st_uid == os.geteuid() for each in below if each.exists())
    )


def _group_of(user_id: int) -> int:
    try:
        return pwd.getpwuid(user_id).pw_gid
    except KeyError:
        return user_id


def make_public_directory(directory: Path) -> None:
    """Makes a directory and those above it that are missing, so that every user can enter them. Raises `OSError`."""
    umask = os.umask(0o022)
    try:
        directory.mkdir(parents=True, exist_ok=True)
    finally:
        os.umask(umask)


def make_for_service(directory: Path, user_id: int | None) -> None:
    """Makes a directory, and gives it to the service's user if it is empty. Follows no link. Raises `OSError`."""
    directory.mkdir(mode=0o700, exist_ok=True)
    if user_id is not None and not directory.is_symlink():
        descriptor = os.open(directory, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW)
        try:
            if not os.listdir(descriptor):
                os.fchown(descriptor, user_id, _group_of(user_id))
        finally:
            os.close(descriptor)


def _toml(value: object) -> str:
    """Returns a text, a path or a list of texts as a TOML value."""
    return json.dumps(value, default=str, ensure_ascii=False)


def _toml_lines(settings: Mapping[str, Any]) -> str:
    return "".join(f"{name} = {_toml(value)}\n" for name, value in settings.items() if value)


def say(text: str) -> None:
    """Tells the operator something. Standard output is for what other programs read."""
    click.echo(text, err=True)


@contextlib.contextmanager
def reported() -> Iterator[None]:
    """Raises `click.ClickException` for the errors that an operator can cause."""
    try:
        yield
    except (JoinRefused, JoinUnavailable, TrustError, ConfigError, LogError, OSError) as error:
        raise click.ClickException(str(error)) from error
