"""Copies complete segments to a directory or an object store before they are pruned.

A copy has the same file name as the original, so it can be restored by copying it back into the archive.
"""

import asyncio
from pathlib import Path
from urllib.parse import unquote, urlsplit

import obstore
from obstore.exceptions import AlreadyExistsError, BaseError
from obstore.store import ObjectStore, from_url

from controller.eventlog.archive.directory import ArchiveDirectory
from controller.eventlog.archive.segment import Segment
from controller.eventlog.errors import LogUnavailable


class SegmentCopies:
    """A destination for segment copies: a directory path, or a URL such as s3://bucket/prefix.

    Raises ValueError if the URL is unsupported, and OSError if the directory is inaccessible.
    """

    def __init__(self, location: str) -> None:
        self.location = location
        # Check directories first, because obstore's errors do not distinguish a missing mount from an invalid URL.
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
        self._existing_names: set[str] = set()

    async def add(self, directory: ArchiveDirectory, segment: Segment) -> bool:
        """Verifies and copies a segment. Returns False if the copy already exists. Raises OSError, LogError."""
        file = directory.segment_path(segment)
        try:
            if not self._existing_names:
                stream = obstore.list(self._store)
                self._existing_names = {entry["path"] async for batch in stream for entry in batch}
            if file.name in self._existing_names:
                return False
            data = await asyncio.to_thread(directory.read_file, segment)
            await obstore.put_async(self._store, file.name, data, mode="create")
        except AlreadyExistsError:
            pass  # Another replica has already copied the file.
        except BaseError as error:
            raise LogUnavailable(f"failed to copy {file.name} to {self.location}: {_first_line(error)}") from error
        self._existing_names.add(file.name)
        return True


def _first_line(error: BaseError) -> str:
    """Returns the error message without obstore's debug details."""
    return str(error).partition("\n")[0]
