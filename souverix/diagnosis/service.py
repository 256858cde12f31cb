"""The place of a program's service, which `check` and `doctor` take: its user, its proxy, its directories and ports.

An administrator's shell can read every file, and has its own variables. What works there may fail in the service.
"""

from __future__ import annotations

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
from souverix.dial.proxies import split

#: Where the units of the packages read their settings, and their proxy.
SETTINGS_DIRECTORY = Path("/etc/souverix")
PROXY_FILE = SETTINGS_DIRECTORY / "proxy.env"

#: Time limit for systemd's answer, in seconds.
SYSTEMCTL_TIMEOUT_S = 10.0

#: Most parts of a path that are looked at: links can form a loop.
MAX_PATH_PARTS = 256


@dataclass(frozen=True, slots=True)
class Service:
    """How a program runs on this host."""

    #: Name of its systemd unit. Empty: it has none.
    unit: str
    #: None: not known.
    user_id: int | None
    environment: Mapping[str, str] = field(repr=False)

    @classmethod
    def find(cls, unit: str, settings_file: Path, data_dir: Path | None) -> Service:
        """Returns the unit, if it runs these settings. Otherwise, the service is taken to run as the owner of its
        data, with this program's variables.
        """
        is_packaged = settings_file.absolute().parent == SETTINGS_DIRECTORY
        properties = _properties_of(unit) if is_packaged else {}
        if properties.get("LoadState") != "loaded":
            return cls("", _owner_of(data_dir) if data_dir else None, os.environ)
        lines = shlex.split(properties.get("Environment", ""))
        with contextlib.suppress(OSError):
            lines += PROXY_FILE.read_text(errors="replace").splitlines()
        pairs = (line.partition("=") for line in lines)
        environment = {name.strip(): value.strip().strip("\"'") for name, _, value in pairs}
        return cls(unit, _id_of(properties.get("User") or "0"), environment)

    @property
    def is_other_user(self) -> bool:
        """Whether we are root, and the service is known not to be."""
        return os.geteuid() == 0 and bool(self.user_id)

    @contextlib.contextmanager
    def as_user(self) -> Iterator[str]:
        """Runs the block with the rights of the service's user, if we are root. Yields the user that it runs as."""
        if self.user_id is None or not self.is_other_user:
            yield _name_of(os.geteuid())
            return
        user_ids, group_ids, groups = os.getresuid(), os.getresgid(), os.getgroups()
        try:
            user = pwd.getpwuid(self.user_id)
            its_groups = os.getgrouplist(user.pw_name, user.pw_gid)
        except KeyError:
            its_groups = [self.user_id]
        os.setgroups(its_groups)
        # Also the real ids, for an etcd that is started. Only this process keeps the saved one, to come back.
        os.setresgid(its_groups[0], its_groups[0], 0)
        os.setresuid(self.user_id, self.user_id, 0)
        try:
            yield _name_of(self.user_id)
        finally:
            os.setresuid(*user_ids)
            os.setresgid(*group_ids)
            os.setgroups(groups)


def why_unwritable(directory: Path) -> str:
    """Returns why this user can neither write into a directory nor make it. Empty: it can. Changes nothing."""
    absolute = directory.absolute()
    nearest = next(each for each in (absolute, *absolute.parents) if os.path.exists(each))
    if not nearest.is_dir():
        return f"{nearest} is not a directory"
    if not os.access(nearest, os.W_OK | os.X_OK, effective_ids=True):
        return f"{nearest} cannot be written by user {_name_of(os.geteuid())}"
    return ""


def why_not_here(address: str) -> str:
    """Returns why this host cannot listen on the host of HOST:PORT. Empty: it can.

    The port is left alone, because the service may have it, or be about to take it.
    """
    host, _ = split(address)
    if host in ("::", "0.0.0.0"):  # noqa: S104 gRPC takes either for all addresses that the host has
        return ""
    try:
        targets = resolve(address).result()
    except (OSError, UnicodeError):
        return f"{host} is not resolved"
    for ip, _ in map(split, targets):
        family = socket.AF_INET6 if ":" in ip else socket.AF_INET
        with contextlib.suppress(OSError), socket.socket(family) as probe:
            probe.bind((ip, 0))
            return ""
    return f"this host does not have the address {host}"


def _owner_of(directory: Path) -> int:
    """Returns the last user other than root who owns a part of a path, or else root. Follows only the links of root.

    Whoever owns a directory on the way chooses where the path leads, and must not get another user's rights by that.
    """
    owner, reached, left = 0, Path("/"), list(directory.absolute().parts)
    with contextlib.suppress(OSError):  # The rest does not exist yet.
        for _ in range(MAX_PATH_PARTS):
            if not left:
                break
            reached /= left.pop(0)
            found = reached.lstat()
            owner = found.st_uid or owner
            if stat.S_ISLNK(found.st_mode):
                if owner:
                    break
                left[:0] = (reached.parent / reached.readlink()).parts
    return owner


def _properties_of(unit: str) -> dict[str, str]:
    """Empty without systemd."""
    command = ("systemctl", "show", "--property=LoadState,User,Environment", "--", unit)
    try:
        shown = subprocess.run(
            command, capture_output=True, text=True, timeout=SYSTEMCTL_TIMEOUT_S, check=False
        )
    except (OSError, subprocess.TimeoutExpired):
        return {}
    return dict(line.partition("=")[::2] for line in shown.stdout.splitlines())


def _id_of(user: str) -> int | None:
    try:
        return int(user) if user.isdecimal() else pwd.getpwnam(user).pw_uid
    except KeyError:
        return None


def _name_of(user_id: int) -> str:
    try:
        return pwd.getpwuid(user_id).pw_name
    except KeyError:
        return str(user_id)
