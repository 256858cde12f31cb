"""Collects the node's configured logs into an archive, which the node inventory references as a blob."""

import io
from collections.abc import Sequence
from pathlib import Path

# Imported lazily to save 0.4 MiB in most agents.
lazy import tarfile

from souverix.diagnosis.logs import read_log_tail
from souverix.files import write_durably
from souverix.node.errors import CommandRejected, DiskUnwritable
from souverix.node.host.packages import Blob, split_into_chunks
from souverix.node.storage.node_secrets import NodeSecrets

BLOB_NAME = "logs"
MEDIA_TYPE = "application/gzip"

FILE = "logs.tar.gz"
"""The archive's name in the agent's state directory. The file is retained until the next collection, because a
controller that loses the blob requests it again.
"""


class CollectedLogs:
    """Collects one node's logs. `sources` contains file paths and systemd unit names."""

    def __init__(self, sources: Sequence[str], state_dir: Path) -> None:
        self._sources = sources
        self._file = state_dir / FILE
        self._secrets = NodeSecrets(state_dir)

    def collect(self) -> Blob:
        """Replaces the archive, using blocking I/O. The entry for an unreadable log contains the error instead.

        Raises CommandRejected if no logs are configured, or DiskUnwritable.
        """
        if not self._sources:
            raise CommandRejected("no logs are configured on this node; set `logs` in the agent's configuration file")
        archive = io.BytesIO()
        with tarfile.open(fileobj=archive, mode="w:gz") as tar:
            for source in self._sources:
                text = read_log_tail(source).decode(errors="surrogateescape")
                content = self._secrets.mask(text).encode(errors="surrogateescape")
                entry = tarfile.TarInfo(source.lstrip("/"))
                entry.size = len(content)
                tar.addfile(entry, io.BytesIO(content))
        try:
            write_durably(self._file, archive.getvalue(), private=True)
        except OSError as error:
            raise DiskUnwritable(f"failed to write {self._file}: {error.strerror}") from error
        return split_into_chunks(archive.getvalue(), BLOB_NAME, MEDIA_TYPE)

    def read_archive(self) -> Blob | None:
        """Returns the last collected archive, or None if it is missing or unreadable."""
        try:
            return split_into_chunks(self._file.read_bytes(), BLOB_NAME, MEDIA_TYPE)
        except OSError:
            return None
