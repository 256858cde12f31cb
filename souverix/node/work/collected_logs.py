"""Collects the logs that the node's owner named into one archive, which the node's inventory names as a blob."""

from __future__ import annotations

import io
from collections.abc import Sequence
from pathlib import Path

from souverix.diagnosis.logs import read_log_tail
from souverix.node.errors import CommandRefused, DiskUnwritable
from souverix.node.host.packages import Blob, split_into_chunks
from souverix.node.storage.node_secrets import NodeSecrets
from souverix.trust.durable_files import write_durably

VALUE_NAME = "logs"
MEDIA_TYPE = "application/gzip"

FILE = "logs.tar.gz"
"""The archive in the agent's state directory. It is kept until the next collection, because a controller that lost the
blob asks for it again."""


class CollectedLogs:
    """The logs of one node. `sources` are paths of files, and names of systemd units."""

    def __init__(self, sources: Sequence[str], state_dir: Path) -> None:
        self._sources = sources
        self._file = state_dir / FILE
        self._secrets = NodeSecrets(state_dir)

    def collect(self) -> Blob:
        """Replaces the archive. Blocks on the disk. A log that cannot be read contains the reason instead.

        Raises CommandRefused if the owner named no logs, DiskUnwritable.
        """
        if not self._sources:
            raise CommandRefused("the owner of this node named no `logs` in the agent's settings")
        import tarfile  # Here, because most agents never need its 0.4 MiB.

        archive = io.BytesIO()
        with tarfile.open(fileobj=archive, mode="w:gz") as tar:
            for source in self._sources:
                text = read_log_tail(source).decode(errors="surrogateescape")
                content = self._secrets.masked(text).encode(errors="surrogateescape")
                entry = tarfile.TarInfo(source.lstrip("/"))
                entry.size = len(content)
                tar.addfile(entry, io.BytesIO(content))
        try:
            write_durably(self._file, archive.getvalue(), private=True)
        except OSError as error:
            raise DiskUnwritable(f"{self._file} cannot be written: {error.strerror}") from error
        return split_into_chunks(archive.getvalue(), VALUE_NAME, MEDIA_TYPE)

    def kept(self) -> Blob | None:
        """The archive of the last collection. None: there is none, or it cannot be read."""
        try:
            return split_into_chunks(self._file.read_bytes(), VALUE_NAME, MEDIA_TYPE)
        except OSError:
            return None
