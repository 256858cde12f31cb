"""A directory of files that one release has written, its archive, and the values that the release read from them.

The archives contain private keys, which protect nothing but these files.
"""

import hashlib
import json
import os
import re
import tarfile
from collections.abc import Iterator
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

#: The recorded releases. Never record a published release again.
RELEASES = ("0.1.0",)

#: The time at which certificates are issued. Tests return to that day, so that none of them expires.
RECORDING_TIME_S = datetime(2026, 1, 5, tzinfo=UTC).timestamp()

#: Lists the directories that the recorded files refer to.
_LOCATIONS_FILE = "locations.json"


def get_archive(release: str) -> Path:
    return Path(__file__).with_name(f"{release}.tar.xz")


@dataclass(frozen=True)
class Recording:
    """The files of one release. Logs and other scratch files go to the parent of `directory`."""

    directory: Path
    #: The `secrets_directory` of the node with a TPM. It is not recorded, because a reboot erases it.
    tmpfs: Path

    def __truediv__(self, path: str) -> Path:
        return self.directory / path

    def write(self, path: str, content: str | bytes, mode: int = 0o600) -> Path:
        """Writes a file, and creates its directory."""
        file = self / path
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_bytes(content.encode() if isinstance(content, str) else content)
        file.chmod(mode)
        return file

    def save_values(self, name: str, values: object) -> None:
        """Stores what the recorded release has read from its files."""
        self.write(f"values/{name}.json", _to_json(values))

    def load_values(self, name: str) -> Any:
        return json.loads((self / f"values/{name}.json").read_text())

    def assert_same_values(self, name: str, values: object) -> None:
        """Compares what this build reads with what the recorded release read."""
        assert not list(find_differences(self.load_values(name), json.loads(_to_json(values)), name))

    def pack(self, archive: Path) -> None:
        """Creates the archive. Raises FileExistsError if it exists."""
        self.write(_LOCATIONS_FILE, json.dumps(self._list_locations()))
        with tarfile.open(archive, "x:xz") as tar:
            tar.add(self.directory, ".", filter=_without_owner)

    def unpack(self, archive: Path) -> None:
        """Unpacks an archive. Changes only the absolute paths and the file owners in text files and symlinks."""
        with tarfile.open(archive) as tar:
            old_locations = json.load(tar.extractfile(f"./{_LOCATIONS_FILE}"))
            new_locations = dict(zip(old_locations, self._list_locations(), strict=True))
            pattern = re.compile("|".join(map(re.escape, old_locations)))

            def relocate(text: str) -> str:
                return replace_owner(pattern.sub(lambda match: new_locations[match[0]], text))

            for member in tar:
                path = self / member.name
                if member.issym():
                    path.symlink_to(relocate(member.linkname))
                elif member.isdir():
                    path.mkdir()
                    path.chmod(member.mode)
                else:
                    content = tar.extractfile(member).read()
                    is_text = b"\0" not in content and content.isascii()
                    self.write(member.name, relocate(content.decode()) if is_text else content, member.mode)

    def _list_locations(self) -> list[str]:
        # Recorded symlinks lead to a tmpfs directory that is named after the state directory.
        secrets = self.tmpfs / hashlib.sha256(bytes(self / "nodes/tpm/state")).hexdigest()[:16]
        return [str(path) for path in (self.directory, secrets, self.tmpfs)]


def replace_owner(text: str) -> str:
    """Makes the current user the owner of the files that a JSON record describes, as unpacking does on disk."""
    return re.sub(r'"uid": \d+, "gid": \d+', f'"uid": {os.geteuid()}, "gid": {os.getegid()}', text)


def find_differences(recorded: Any, current: Any, path: str = "") -> Iterator[str]:
    """Describes each recorded JSON value that is missing or different. A later release may add fields to an object."""
    match recorded, current:
        case dict(), dict():
            for name, value in recorded.items():
                if name in current:
                    yield from find_differences(value, current[name], f"{path}.{name}")
                else:
                    yield f"{path}.{name} is missing"
        case list(), list() if len(recorded) == len(current):
            for index, pair in enumerate(zip(recorded, current, strict=True)):
                yield from find_differences(*pair, f"{path}[{index}]")
        case _ if recorded != current:
            yield f"{path} was {recorded!r}, but is {current!r}"


def list_field_paths(value: Any, prefix: str = "") -> set[str]:
    """Returns the dotted paths of all fields in a JSON value. The items of a list have the path of the list."""
    if isinstance(value, list):
        return {path for item in value for path in list_field_paths(item, prefix)}
    if isinstance(value, dict):
        return {
            path
            for name, item in value.items()
            for path in (prefix + name, *list_field_paths(item, f"{prefix}{name}."))
        }
    return set()


def _to_json(values: object) -> str:
    return json.dumps(values, indent=1, default=lambda value: value.hex() if isinstance(value, bytes) else str(value))


def _without_owner(member: tarfile.TarInfo) -> tarfile.TarInfo:
    return member.replace(uid=0, gid=0, uname="", gname="", deep=False)
