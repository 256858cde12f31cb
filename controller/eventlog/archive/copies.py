"""Copies complete segments to a directory or an object store, before anything is removed from them.

A copy has the name of the file in the archive. Put back there, it is used again.
"""

from __future__ import annotations

import asyncio
from pathlib import Path
from urllib.parse import unquote, urlsplit

import obstore
from obstore.exceptions import AlreadyExistsError, BaseError
from obstore.store import ObjectStore, from_url

from controller.eventlog.archive.directory import ArchiveDirectory
from controller.eventlog.archive.segment import Segment
from controller.eventlog.errors import LogUnavailable


class Copies:
    """The copies at one location: a path, or a URL such as s3://bucket/prefix.

    Raises ValueError for an unsupported URL, and OSError if a directory cannot be reached.
    """

    def __init__(self, location: str) -> None:
        self.location = location
        # The library's errors would not tell a directory that is not mounted from a wrong address.
        if "://" not in location:
            Path(location).mkdir(parents=True, exist_ok=True)
            location = Path(location).absolute().as_uri()
        elif location.startswith("file://"):
            Path(unquote(urlsplit(location).path)).stat()
        try:
            self._store: ObjectStore = from_url(location)
        except BaseError as error:
            raise ValueError(_first_line(error)) from error
        #: Names of the files known to exist at the location.
        self._known: set[str] = set()

    async def add(self, directory: ArchiveDirectory, segment: Segment) -> bool:
        """Verifies and copies a segment. Returns False if its copy exists already. Raises OSError, LogError."""
        file = directory.file_of(segment)
        try:
            if not self._known:
                stream = obstore.list(self._store)
                self._known = {each["path"] async for batch in stream for each in batch}
            if file.name in self._known:
                return False
            data = await asyncio.to_thread(directory.read_file, segment)
            await obstore.put_async(self._store, file.name, data, mode="create")
        except AlreadyExistsError:
            pass  # Another replica has made it.
        except BaseError as error:
            raise LogUnavailable(
                f"{file.name} was not copied to {self.location}: {_first_line(error)}"
            ) from error
        self._known.add(file.name)
        return True


def _first_line(error: BaseError) -> str:
    """Returns the message without the details for developers."""
    return str(error).partition("\n")[0]
