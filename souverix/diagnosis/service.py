"""Lets `check` and `doctor` test directories, addresses and proxies as the service's user and with its environment.

An administrator's shell can read every file and has different environment variables, so a check that passes in the
shell can still fail in the service.
"""

import contextlib
import os
import pwd
import shlex
import socket
import stat
import subprocess
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import Path

from souverix.dial.attempts import resolve
from souverix.dial.proxies import split_host_port

#: The configuration directory and proxy file that the packaged systemd units use.
SETTINGS_DIRECTORY = Path("/etc/souverix")
PROXY_FILE = SETTINGS_DIRECTORY / "proxy.env"

#: Timeout for `systemctl show`.
SYSTEMCTL_TIMEOUT_S = 10.0

#: Maximum number of path components to resolve, to guard against symlink loops.
MAX_PATH_PARTS = 256


@dataclass(frozen=True, slots=True)
class Service:
    """The systemd unit, user and environment that a service runs with on this host."""

    #: The systemd unit name, or an empty string if the service is not managed by systemd.
    unit: str
    #: The service's UID, or None if unknown.
    user_id: int | None
    environment: Mapping[str, str] = field(repr=False)

    @classmethod
    def find(cls, unit: str, settings_file: Path, data_dir: Path | None) -> Service:
        """Looks up the systemd unit, if `settings_file` is in the packaged configuration directory.

        Otherwise assumes that the service runs as the owner of `data_dir`, with the current process's environment.
        """
        is_packaged = settings_file.absolute().parent == SETTINGS_DIRECTORY
        properties = _read_unit_properties(unit) if is_packaged else {}
        if properties.get("LoadState") != "loaded":
            return cls("", _find_path_owner(data_dir) if data_dir else None, os.environ)
        assignments = shlex.split(properties.get("Environment", ""))
        with contextlib.suppress(OSError):
            assignments += PROXY_FILE.read_text(errors="replace").splitlines()
        pairs = (line.partition("=") for line in assignments)
        environment = {name.strip(): value.strip().strip("\"'") for name, _, value in pairs}
        return cls(unit, _lookup_uid(properties.get("User") or "0"), environment)

    @property
    def is_other_user(self) -> bool:
        """Whether this process runs as root and the service runs as a known non-root user."""
        return os.geteuid() == 0 and bool(self.user_id)

    @contextlib.contextmanager
    def as_user(self) -> Iterator[str]:
        """Switches to the service's user inside the block, if running as root. Yields the effective user name."""
        if self.user_id is None or not self.is_other_user:
            yield _lookup_user_name(os.geteuid())
            return
        user_ids, group_ids, groups = os.getresuid(), os.getresgid(), os.getgroups()
        try:
            user = pwd.getpwuid(self.user_id)
            service_groups = os.getgrouplist(user.pw_name, user.pw_gid)
        except KeyError:
            service_groups = [self.user_id]
        os.setgroups(service_groups)
        # Also set the real IDs, in case etcd is started. Only this process keeps the saved ID, to switch back.
        os.setresgid(service_groups[0], service_groups[0], 0)
        os.setresuid(self.user_id, self.user_id, 0)
        try:
            yield _lookup_user_name(self.user_id)
        finally:
            os.setresuid(*user_ids)
            os.setresgid(*group_ids)
            os.setgroups(groups)


def explain_unwritable(directory: Path) -> str:
    """Explains why the current user cannot write to or create a directory, or returns an empty string if they can."""
    absolute_path = directory.absolute()
    nearest_existing_path = next(path for path in (absolute_path, *absolute_path.parents) if os.path.exists(path))
    if not nearest_existing_path.is_dir():
        return f"{nearest_existing_path} is not a directory"
    if not os.access(nearest_existing_path, os.W_OK | os.X_OK, effective_ids=True):
        return f"{nearest_existing_path} is not writable by user {_lookup_user_name(os.geteuid())}"
    return ""


def explain_unbindable(address: str) -> str:
    """Explains why the host in HOST:PORT cannot be bound locally, or returns an empty string if it can.

    The port is not tested, because the service may be using it or be about to bind it.
    """
    host, _ = split_host_port(address)
    if host in ("::", "0.0.0.0"):  # noqa: S104 gRPC takes either for all addresses that the host has
        return ""
    try:
        targets = resolve(address).result()
    except OSError, UnicodeError:
        return f"failed to resolve {host}"
    for ip, _ in map(split_host_port, targets):
        family = socket.AF_INET6 if ":" in ip else socket.AF_INET
        with contextlib.suppress(OSError), socket.socket(family) as probe:
            probe.bind((ip, 0))
            return ""
    return f"{host} is not a local address"


def _find_path_owner(directory: Path) -> int:
    """Returns the UID of the last non-root owner of a path component, or 0 if root owns all of them.

    Symlinks are followed only while every component so far is owned by root. The owner of a component controls where
    the path leads, and must not be able to gain another user's privileges that way.
    """
    owner_uid, current_path, remaining_parts = 0, Path("/"), list(directory.absolute().parts)
    with contextlib.suppress(OSError):  # The remaining components do not exist yet.
        for _ in range(MAX_PATH_PARTS):
            if not remaining_parts:
                break
            current_path /= remaining_parts.pop(0)
            file_stat = current_path.lstat()
            owner_uid = file_stat.st_uid or owner_uid
            if stat.S_ISLNK(file_stat.st_mode):
                if owner_uid:
                    break
                remaining_parts[:0] = (current_path.parent / current_path.readlink()).parts
    return owner_uid


def _read_unit_properties(unit: str) -> dict[str, str]:
    """Returns a systemd unit's properties, or an empty dict if systemd is unavailable."""
    command = ("systemctl", "show", "--property=LoadState,User,Environment", "--", unit)
    try:
        result = subprocess.run(command, capture_output=True, text=True, timeout=SYSTEMCTL_TIMEOUT_S, check=False)
    except OSError, subprocess.TimeoutExpired:
        return {}
    return dict(line.partition("=")[::2] for line in result.stdout.splitlines())


def _lookup_uid(user: str) -> int | None:
    try:
        return int(user) if user.isdecimal() else pwd.getpwnam(user).pw_uid
    except KeyError:
        return None


def _lookup_user_name(user_id: int) -> str:
    try:
        return pwd.getpwuid(user_id).pw_name
    except KeyError:
        return str(user_id)
