"""Receives bundle files from the browser, previews their import, and imports them once the user confirms."""

import asyncio
from collections.abc import AsyncGenerator, AsyncIterable, AsyncIterator, Sequence
from contextlib import aclosing
from functools import partial

from souverix.cli.bundles import RECOVERY_REASONS, BundleFiles, find_blocked, read_header
from souverix.client import ApiError, AsyncClient, BadInput, ClientError
from souverix.console.bundles.multipart import PartStart
from souverix.console.bundles.spool import SpooledFile
from souverix.console.bundles.transfers import Transfer, describe_error
from souverix.console.display import enum_label
from souverix.formatting import format_count
from souverix.v1 import controller_pb2

_Results = dict[SpooledFile, controller_pb2.ImportResult]


class Import(Transfer):
    """An upload, its review and its import.

    All files arrive in one request before the review, and cannot change afterwards. The import sends only the files
    that the review covers, in the same order. `may_pause` says whether the user may import with rollouts paused.
    """

    template = "bundle-import"

    def __init__(self, client: AsyncClient, *, may_pause: bool) -> None:
        super().__init__(client)
        self.may_pause = may_pause
        #: Set once the review has succeeded.
        self.preview: controller_pb2.ImportPreview | None = None
        #: Each file's result in the review.
        self.reviewed: _Results = {}
        #: The results of the files that have been imported.
        self.imported: _Results = {}
        #: The files that were skipped, and the volumes that are missing.
        self.warnings: list[str] = []
        #: The reviewed files that have yet to be imported.
        self._pending_files: list[SpooledFile] = []

    @property
    def title(self) -> str:
        """See `Transfer`."""
        names = [file.name for file in self.spool.files]
        subject = names[0] if len(names) == 1 else format_count(len(names), "file")
        return f"Import of {subject}"

    @property
    def status(self) -> str:
        """See `Transfer`."""
        if self.is_running:
            return "reviewing" if self.can_discard else "importing"
        return "ready to import" if self.can_import else "imported" if self.is_done else "failed"

    @property
    def can_discard(self) -> bool:
        """See `Transfer`. Cancelling a confirmed import could leave a volume partly applied."""
        return not (self.is_running and self._pending_files)

    @property
    def can_import(self) -> bool:
        """Whether the import is waiting for confirmation."""
        return bool(self._pending_files) and not self.is_running

    @property
    def is_done(self) -> bool:
        """Whether all files that passed the review have been imported."""
        return bool(self.imported) and not self._pending_files

    @property
    def paused_rollouts(self) -> list[str]:
        """The names of the rollouts that the import has paused. Before the import, those that it can pause."""
        results = (self.imported if self.is_done else self.reviewed).values()
        return sorted({name for result in results for name in result.paused_rollouts})

    @property
    def unpaused_changes(self) -> list[str]:
        """The names of the policies and jobs that take effect even with rollouts paused."""
        results = self.reviewed.values()
        return sorted({name for result in results for name in result.unpaused_changes})

    async def receive(self, first_file: PartStart, parts: AsyncIterable[PartStart | bytes]) -> None:
        """Stores the uploaded files and starts the review. `parts` is the rest of the form after `first_file`.

        Raises:
            ClientError: If the upload is incomplete or has no files, or the files cannot be stored.
        """
        if not first_file.file_name:
            raise BadInput("select the bundle's files")
        self.spool.start_file(first_file.file_name)
        async for part in parts:
            if isinstance(part, PartStart):
                self.spool.start_file(part.file_name)
            else:
                await self.spool.append(part)
                self._report(f"Uploading {self.spool.files[-1].name}")
        self._start(self._review)

    def confirm(self, *, pause_rollouts: bool) -> None:
        """Starts the import. Does nothing unless `can_import` is true, so a repeated submission is harmless."""
        if self.can_import:
            self._start(partial(self._import, pause_rollouts=pause_rollouts))

    async def _review(self) -> None:
        try:
            headers = {file: await self.spool.parse(file, read_header) for file in self.spool.files}
            bundle = BundleFiles(headers)
            if bundle.has_several_recipients:
                status = await self._client.call(controller_pb2.GetStatusRequest())
                self.warnings += bundle.skip_other_recipients(status.controller)
            for file in bundle.list_expired():
                await self._try_preview(bundle, [file])
            preview = None
            while bundle.files and (preview is None or bundle.defer_blocked(self.reviewed)):
                preview = await self._try_preview(bundle, bundle.files)
            self.warnings += bundle.describe_missing_volumes(self.reviewed) + bundle.describe_replaced(self.reviewed)
            # The preview does not include the changes in blocked files, so they must not be imported.
            blocked_files = find_blocked(self.reviewed)
            self._pending_files = [file for file in self.reviewed if file not in blocked_files]
            self.preview = preview if self._pending_files else None
            bundle.check_complete(self.reviewed)
        finally:
            if not self._pending_files:
                self.spool.close()

    async def _try_preview(
        self, bundle: BundleFiles[SpooledFile], files: Sequence[SpooledFile]
    ) -> controller_pb2.ImportPreview | None:
        """Previews files together, and sets `reviewed`. Returns None if one of them was skipped."""
        self.reviewed, results = {}, _Results()
        try:
            replies = self._send(files, check_only=True, pause_rollouts=self.may_pause)
            async with aclosing(replies):
                async for reply in replies:
                    if reply.HasField("preview"):
                        self.reviewed = results
                        return reply.preview
                    results[files[len(results)]] = reply.result
            raise ClientError("the controller did not send a preview", "upload the files again")
        except ApiError as error:
            file = files[min(len(results), len(files) - 1)]
            warning = f"{file.name}: skipped. {describe_error(error).removesuffix('.')}"
            try:
                bundle.skip_rejected(file, error)
            except ApiError:
                hint = " Use the command line for this file." * (error.reason in RECOVERY_REASONS)
                raise ClientError(
                    f"nothing was imported, because a file could not be reviewed. {describe_error(error)}{hint}"
                ) from error
            self.warnings.append(warning)
        return None

    async def _import(self, *, pause_rollouts: bool) -> None:
        for file in list(self._pending_files):
            try:
                replies = self._send([file], check_only=False, pause_rollouts=pause_rollouts)
                results = [reply.result async for reply in replies]
            except ApiError as error:
                raise ClientError(
                    f"the import of {file.name} did not complete. {describe_error(error)} It is safe to try again"
                ) from error
            if not results or results[0].outcome == controller_pb2.IMPORT_OUTCOME_GAP:
                raise ClientError(
                    f"the controller did not confirm the import of {file.name}",
                    "upload the files again for a new review",
                )
            self.imported[file] = results[0]
            self._pending_files.remove(file)
        self.spool.close()

    async def _send(
        self, files: Sequence[SpooledFile], *, check_only: bool, pause_rollouts: bool
    ) -> AsyncGenerator[controller_pb2.ImportBundleResponse]:
        """Sends files in one call. Yields each file's result, and with `check_only` also the preview."""
        result_count, is_ready = 0, [asyncio.Event() for _ in files]

        async def iter_requests() -> AsyncIterator[controller_pb2.ImportBundleRequest]:
            for index, file in enumerate(files):
                yield controller_pb2.ImportBundleRequest(
                    size_bytes=file.size_bytes,
                    check_only=check_only,
                    pause_rollouts=pause_rollouts,
                    next_volume=index > 0,
                )
                # If the controller fails the call during a write, grpc.aio can replace the error with INTERNAL.
                await is_ready[index].wait()
                sent_bytes = 0
                async for chunk in self.spool.iter_chunks(file):
                    yield controller_pb2.ImportBundleRequest(data=chunk)
                    sent_bytes += len(chunk)
                    self._report(f"Sending {file.name}", sent_bytes, file.size_bytes)

        try:
            async with aclosing(self._client.stream(iter_requests)) as replies:
                async for reply in replies:
                    if reply.progress.phase == controller_pb2.IMPORT_PHASE_RECEIVING:
                        is_ready[result_count].set()
                    elif reply.HasField("progress"):
                        progress, file = reply.progress, files[result_count]
                        phase = enum_label(progress, "phase").capitalize()
                        self._report(f"{phase} {file.name}", progress.done, progress.total)
                    else:
                        result_count += 1
                        yield reply
        finally:
            for event in is_ready:  # After a failure, gRPC's sending task must not wait forever.
                event.set()
