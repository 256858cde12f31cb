"""The options of `init` and `join` that select the event log's backend, and their preflight check."""

import asyncio
import os
import shutil
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

import click

from controller.config.sections import EtcdAccessSection, LogSection
from controller.eventlog.errors import LogError, LogRequestRejected
from controller.eventlog.etcd.executable import find_etcd
from controller.replica.configured_log import external_log_exists
from souverix.settings.options import combined, option

INSTALL_ETCD = "Install etcd (on Debian: apt-get install etcd-server), or give its path with --etcd-binary."
_ALTERNATIVES = "Alternatively, use --log sqlite for a small site, or --etcd-endpoints for an existing cluster."

#: The directories that `ProtectHome` and `PrivateTmp` hide from the controller's systemd unit.
HIDDEN_FROM_UNIT = ("/home", "/root", "/run/user", "/tmp", "/var/tmp")  # noqa: S108 only compared

_FILE = click.Path(exists=True, dir_okay=False)

#: The command-line options that populate `LogOptions`.
log_options = combined(
    option(
        "--log",
        "Event log backend. The controller runs a managed etcd unless you specify --etcd-endpoints.",
        type=click.Choice(["etcd", "sqlite"]),
        default="etcd",
    ),
    option("--etcd-binary PATH", "Executable to run as the managed etcd.", default="etcd"),
    option("--etcd-endpoints HOST:PORT[,…]", "Store the event log in this external etcd cluster."),
    option("--etcd-prefix PREFIX", "Key prefix in the external etcd cluster. Default: /souverix/DOMAIN."),
    option("--etcd-ca FILE", "CA certificate of the external etcd cluster. Enables TLS.", type=_FILE),
    option("--etcd-cert FILE", "Client certificate for the external etcd cluster.", type=_FILE),
    option("--etcd-key FILE", "Private key for --etcd-cert.", type=_FILE),
    option("--etcd-user NAME", "User name for the external etcd cluster."),
    option("--etcd-password-file FILE", "File containing the password for --etcd-user.", type=_FILE),
)


@dataclass(frozen=True, slots=True)
class LogOptions:
    """The event log backend selected on the command line."""

    log: str = "etcd"
    etcd_binary: str = "etcd"
    etcd_endpoints: str | None = None
    etcd_prefix: str | None = None
    etcd_ca: str | None = None
    etcd_cert: str | None = None
    etcd_key: str | None = None
    etcd_user: str | None = None
    etcd_password_file: str | None = None

    def resolve_settings(self, domain: str) -> dict[str, Any]:
        """Verifies that this host can create a new log for `domain`, and returns the `[log]` settings.

        Changes nothing. Raises `click.UsageError` if options conflict, and `LogError` or `ConfigError` if etcd is
        unusable.
        """
        if self.log == "sqlite":
            self._allow_only("log", "cannot be combined with --log sqlite")
            return {"kind": "sqlite"}
        if self.etcd_endpoints is not None:
            return self._external_settings(self.etcd_endpoints, domain)
        self._allow_only("etcd_binary", "requires --etcd-endpoints")
        # The absolute path is stored, because the service has a different PATH.
        binary = find_etcd(self.etcd_binary, f"{INSTALL_ETCD} {_ALTERNATIVES}")
        return {"kind": "etcd", "etcd_binary": binary}

    def check_visible_to_unit(self) -> None:
        """Raises `LogRequestRejected` if the systemd unit's sandbox hides the etcd executable or a credential file."""
        files = [self.etcd_ca, self.etcd_cert, self.etcd_key, self.etcd_password_file]
        if self.log == "etcd" and self.etcd_endpoints is None:
            files.append(shutil.which(self.etcd_binary))
        for file in filter(None, files):
            for path in (os.path.abspath(file), os.path.realpath(file)):
                if any(map(Path(path).is_relative_to, HIDDEN_FROM_UNIT)):
                    raise LogRequestRejected(
                        f"the controller's systemd unit cannot access {path}, because it is in a home or temporary "
                        "directory. Put executables in /usr/local/bin, and credentials in /etc/souverix."
                    )

    def check_for_replica(self) -> None:
        """Raises `click.UsageError` if an option selects a backend, which a replica inherits."""
        self._allow_only("etcd_binary", "does not apply to a replica, which uses its controller's log")

    def _allow_only(self, allowed: str, reason: str) -> None:
        """Raises `click.UsageError` if any option other than `allowed` differs from its default."""
        for name, default in asdict(LogOptions()).items():
            if name != allowed and getattr(self, name) != default:
                raise click.UsageError(f"--{name.replace('_', '-')} {reason}")

    def _external_settings(self, addresses: str, domain: str) -> dict[str, Any]:
        if self.etcd_binary != LogOptions().etcd_binary:
            raise click.UsageError("--etcd-binary cannot be combined with --etcd-endpoints")
        if (self.etcd_cert or self.etcd_key) and not (self.etcd_cert and self.etcd_key and self.etcd_ca):
            raise click.UsageError("a client certificate requires --etcd-cert, --etcd-key and --etcd-ca")
        if bool(self.etcd_user) != bool(self.etcd_password_file):
            raise click.UsageError("--etcd-user and --etcd-password-file must be given together")
        files = {
            "ca": self.etcd_ca,
            "cert": self.etcd_cert,
            "key": self.etcd_key,
            "password_file": self.etcd_password_file,
        }
        access: dict[str, Any] = {name: os.path.abspath(path) for name, path in files.items() if path}
        if self.etcd_user:
            access["user"] = self.etcd_user
        endpoints = tuple(addresses.replace(",", " ").split())
        prefix = self.etcd_prefix or f"/souverix/{domain}"
        section = LogSection(endpoints=endpoints, prefix=prefix, access=EtcdAccessSection(**access))
        try:
            exists = asyncio.run(external_log_exists(section))
        except LogError as error:
            raise LogRequestRejected(f"cannot use the cluster at --etcd-endpoints: {error}") from error
        if exists:
            raise LogRequestRejected(f"etcd already has a log at {prefix}. Choose another --etcd-prefix.")
        dotted_access = {f"access.{name}": value for name, value in access.items()}
        return {"kind": "etcd", "endpoints": endpoints, "prefix": prefix, **dotted_access}
