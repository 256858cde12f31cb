"""Exports a bundle to the console's host, from which the browser downloads it."""

from collections.abc import AsyncIterator
from contextlib import aclosing

from souverix.cli.bundles import INCOMPLETE_EXPORT_MESSAGE
from souverix.client import AsyncClient, ClientError
from souverix.console.bundles.spool import SpooledFile
from souverix.console.bundles.transfers import Transfer
from souverix.v1 import controller_pb2


class Export(Transfer):
    """An export.

    The files are spooled because the controller sends the summary last, and runs only one export at a time. The user
    thus sees the warnings before downloading, and a slow download does not block other exports.
    """

    template = "bundle-export"

    def __init__(self, client: AsyncClient, request: controller_pb2.ExportBundleRequest) -> None:
        super().__init__(client)
        #: Set once all files are complete.
        self.summary: controller_pb2.ExportSummary | None = None
        self._request = request

    @property
    def title(self) -> str:
        """See `Transfer`."""
        return f"Bundle for {self._request.audience}"

    @property
    def status(self) -> str:
        """See `Transfer`."""
        return "exporting" if self.is_running else "failed" if self.error else "ready to download"

    def start(self) -> None:
        """Starts the export."""
        self._start(self._export)

    async def download(self, file: SpooledFile) -> AsyncIterator[bytes]:
        """Yields the content of a file. Raises `ClientError` if the export is discarded meanwhile."""
        async for chunk in self.spool.iter_chunks(file):
            self.touch()
            yield chunk

    async def _export(self) -> None:
        try:
            self.summary = await self._receive_volumes()
        finally:
            if self.summary is None:
                self.spool.close()

    async def _receive_volumes(self) -> controller_pb2.ExportSummary:
        spool, announced_bytes = self.spool, 0
        async with aclosing(self._client.stream(self._request)) as replies:
            async for reply in replies:
                if reply.HasField("progress"):
                    self._report_progress(reply.progress)
                elif reply.HasField("volume"):
                    announced_bytes += reply.volume.size
                    await spool.check_space(reply.volume.size)
                    spool.start_file(reply.volume.suggested_name)
                elif reply.HasField("data"):
                    await spool.append(reply.data)
                    file = spool.files[-1]
                    file_bytes = announced_bytes - file.offset
                    self._report(f"Receiving {file.name}", file.size_bytes, file_bytes)
                elif reply.HasField("summary") and spool.size_bytes == announced_bytes:
                    return reply.summary
        raise ClientError(INCOMPLETE_EXPORT_MESSAGE)

    def _report_progress(self, progress: controller_pb2.ExportProgress) -> None:
        if progress.payload_bytes < progress.payload_bytes_total:
            self._report("Copying payloads", progress.payload_bytes, progress.payload_bytes_total)
        else:
            self._report("Selecting events", progress.events, progress.events_total)
