"""Uploads the files of `souverixctl bundle import`, to preview or to import them."""

from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import BinaryIO

import click
from rich.filesize import decimal

from souverix.cli.bundles import CHUNK_BYTES, RECOVERY_REASONS, BundleFiles, find_blocked, read_header
from souverix.cli.commands.federation.bundle_review import format_pauses, format_preview
from souverix.cli.output.output import Cell, as_document, escape_unprintable
from souverix.cli.results import enum_cell
from souverix.cli.session import Session
from souverix.client.errors import ApiError, ClientError
from souverix.formatting import enum_field_name, format_count
from souverix.internal.v1 import bundle_pb2
from souverix.v1 import controller_pb2

_Results = dict[Path, controller_pb2.ImportResult]


class BundleImport:
    """The import of some files. All methods raise `ApiError` or `ClientError` if a file cannot be imported."""

    def __init__(self, session: Session, files: Sequence[Path], *, pause_rollouts: bool) -> None:
        self._session, self._output = session, session.output
        self._pause_rollouts = pause_rollouts
        self._bundle = BundleFiles({path: _read_header(path) for path in files})
        if self._bundle.has_several_recipients:
            controller = session.connection.call(controller_pb2.GetStatusRequest()).controller
            for note in self._bundle.skip_other_recipients(controller):
                self._output.note(note)

    def show_preview(self) -> None:
        """Prints what the import would do."""
        results, preview = self._preview()
        if self._output.is_table:
            self._print_preview(results, preview)
        else:
            documents = [as_document(result) for result in results.values()]
            self._output.document({"results": documents, "preview": as_document(preview)})
        self._check_complete(results)

    def confirm(self) -> None:
        """Prints what the import would do, and asks whether to continue. Raises `click.Abort` if the user declines."""
        try:
            results, preview = self._preview()
        except ApiError as error:
            if error.reason not in RECOVERY_REASONS:
                raise
            self._output.warn(f"cannot list the changes: {error.message}")
            click.confirm("Import without a review?", abort=True, err=True)
            return
        # A file that is blocked now can only be unblocked by a valid one.
        if any(result.outcome == controller_pb2.IMPORT_OUTCOME_VALID for result in results.values()):
            self._print_preview(results, preview)
            self._warn_about_missing_volumes(results)
            click.confirm("Import these changes?", abort=True, err=True)

    def run(self) -> None:
        """Imports the files, and prints each result."""
        results: _Results = {}
        try:
            self._import_files(results)
        finally:
            if results:
                self._print_pauses(results, "is paused")
        self._check_complete(results)

    def _import_files(self, results: _Results) -> None:
        pending_paths = list(self._bundle.files)
        while pending_paths:
            for path in pending_paths:
                try:
                    [response] = self._upload([path], check_only=False)
                except ApiError as error:
                    self._output.warn(self._bundle.skip_rejected(path, error))
                    results.pop(path, None)
                    continue
                results[path] = response.result
                if response.result.outcome != controller_pb2.IMPORT_OUTCOME_GAP:
                    self._show_result(path, response.result)
            blocked_paths = find_blocked(results)
            if len(blocked_paths) == len(pending_paths):
                for path in blocked_paths:
                    self._show_result(path, results[path])
                break
            pending_paths = blocked_paths

    def _preview(self) -> tuple[_Results, controller_pb2.ImportPreview]:
        """Previews all files together, in the order in which `run` would succeed in importing them."""
        bundle = self._bundle
        for path in bundle.list_expired():
            self._try_preview([path])
        while bundle.files:
            if not (responses := self._try_preview(bundle.files)):
                continue
            results = {path: response.result for path, response in zip(bundle.files, responses, strict=False)}
            if not bundle.defer_blocked(results):
                return results, responses[-1].preview
        return {}, controller_pb2.ImportPreview()

    def _try_preview(self, paths: Sequence[Path]) -> list[controller_pb2.ImportBundleResponse]:
        """Returns each file's result and then the preview, or nothing if one of the files was skipped."""
        responses = []
        try:
            for response in self._upload(paths, check_only=True):
                responses.append(response)  # noqa: PERF402 their number identifies a rejected file
        except ApiError as error:
            path = paths[min(len(responses), len(paths) - 1)]
            self._output.warn(self._bundle.skip_rejected(path, error))
            return []
        return responses

    def _upload(self, paths: Sequence[Path], *, check_only: bool) -> Iterator[controller_pb2.ImportBundleResponse]:
        """Uploads files in one call. Yields each file's result, and with `check_only` also the preview."""
        names = [escape_unprintable(path.name) for path in paths]
        with self._output.progress() as progress:
            task = progress.add_task("sending", total=None)

            def iter_requests() -> Iterator[controller_pb2.ImportBundleRequest]:
                for index, path in enumerate(paths):
                    size_bytes = path.stat().st_size
                    progress.update(task, description=f"sending {names[index]}", total=size_bytes)
                    with path.open("rb") as file:
                        chunks = self._read_chunks(path, file)
                        yield controller_pb2.ImportBundleRequest(
                            data=next(chunks, b""),
                            size_bytes=size_bytes,
                            check_only=check_only,
                            pause_rollouts=self._pause_rollouts,
                            next_volume=index > 0,
                        )
                        for data in chunks:
                            yield controller_pb2.ImportBundleRequest(data=data)
                            progress.update(task, completed=file.tell())

            response_count = 0
            for response in self._session.connection.stream(iter_requests):
                if response.HasField("progress"):
                    report, name = response.progress, names[response_count]
                    progress.update(
                        task,
                        description=f"{enum_field_name(report, 'phase').lower()} {name}",
                        completed=report.done,
                        total=report.total or None,
                    )
                    continue
                response_count += 1
                yield response
                if response_count == len(paths) + check_only:
                    return
        raise ClientError(
            f"the controller did not report the result for {paths[-1]}", "it is safe to run the command again"
        )

    def _read_chunks(self, path: Path, file: BinaryIO) -> Iterator[bytes]:
        """Yields a file's data up to the first read error, so that the controller rejects only this file."""
        try:
            while data := file.read(CHUNK_BYTES):
                yield data
        except OSError as error:
            self._output.warn(f"{path.name}: failed to read the file: {error.strerror}")

    def _print_preview(self, results: _Results, preview: controller_pb2.ImportPreview) -> None:
        print_line = self._output.wrapped_line
        for path, result in results.items():
            print_line(*self._describe_result(path, result, "to apply"))
        payloads = {
            (payload.digest, payload.size_bytes): _get_payload_kind(result, payload.digest)
            for result in results.values()
            for payload in result.payloads
        }
        for (digest, size_bytes), kind in payloads.items():
            print_line(f"{kind} {digest}, {decimal(size_bytes)}")
        for line in format_preview(preview):
            print_line(line)
        self._print_pauses(results, "would be paused")

    def _print_pauses(self, results: _Results, phrase: str) -> None:
        for line in format_pauses(results.values(), phrase) if self._pause_rollouts else ():
            self._output.wrapped_line(line)

    def _show_result(self, path: Path, result: controller_pb2.ImportResult) -> None:
        if not self._output.is_table:
            self._output.stream_message(result)
            return
        self._output.line(*self._describe_result(path, result, "applied"))
        for payload in result.payloads:
            stored = f"{decimal(payload.stored_bytes)} of {decimal(payload.size_bytes)} stored"
            self._output.note(f"{_get_payload_kind(result, payload.digest)} {payload.digest}: {stored}")

    def _describe_result(self, path: Path, result: controller_pb2.ImportResult, verb: str) -> Iterator[Cell]:
        yield f"{path.name}:"
        yield enum_cell(result, "outcome")
        yield f"{format_count(result.events_applied, 'event')} {verb}, {result.events_repeated} already known"
        if result.rejected_batches:
            yield f"{format_count(result.rejected_batches, 'batch')} rejected: see `get unapplied-batches`"
        if result.outcome == controller_pb2.IMPORT_OUTCOME_GAP:
            yield from (f"missing {description}" for description in self._bundle.describe_missing_data(result))

    def _warn_about_missing_volumes(self, results: _Results) -> None:
        for warning in self._bundle.describe_missing_volumes(results):
            self._output.warn(warning)

    def _check_complete(self, results: _Results) -> None:
        """Names the missing volumes, and raises an error if a blocked or rejected file has no replacement."""
        self._warn_about_missing_volumes(results)
        for note in self._bundle.describe_replaced(results):
            self._output.note(note)
        self._bundle.check_complete(results)


def _get_payload_kind(result: controller_pb2.ImportResult, digest: str) -> str:
    return "advisories" if digest in result.feed_packs else "payload"


def _read_header(path: Path) -> bundle_pb2.Manifest:
    with path.open("rb") as file:
        return read_header(file)
