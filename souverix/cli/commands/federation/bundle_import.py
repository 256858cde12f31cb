"""Uploads the files of `souverixctl bundle import`, to preview or to import them."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from pathlib import Path

import click
from rich.filesize import decimal

from souverix.cli.commands.federation.bundle_review import format_pauses, format_preview
from souverix.cli.output.output import Cell, as_document
from souverix.cli.results import enum_cell
from souverix.cli.session import Session
from souverix.client.errors import ApiError, ClientError
from souverix.formats.bundle.errors import InvalidBundle
from souverix.formatting import enum_field_name, format_count
from souverix.internal.v1 import bundle_pb2
from souverix.v1 import controller_pb2

#: The largest upload chunk that a controller accepts.
CHUNK_BYTES = 1024 * 1024

#: The error reasons for a bundle that has expired or whose signing key has been revoked.
OUTDATED_REASONS = ("BUNDLE_EXPIRED", "BUNDLE_KEY_REVOKED")

#: The error reasons for a bundle that cannot be previewed, but whose import can repair a log or record a lost grant.
RECOVERY_REASONS = ("BUNDLE_CHAIN_CONFLICT", "BUNDLE_EXPORTER_NOT_ADMITTED", "BUNDLE_INTERRUPTED")

_Results = dict[Path, controller_pb2.ImportResult]


class BundleImport:
    """The import of some files. All methods raise `ApiError` or `ClientError` if a file cannot be imported."""

    def __init__(self, session: Session, files: Sequence[Path], *, pause_rollouts: bool) -> None:
        self._session, self._output = session, session.output
        self._pause_rollouts = pause_rollouts
        manifests = {path: _read_manifest(path) for path in files}
        self._manifests = _skip_other_recipients(session, manifests)
        #: The files that have not been skipped, oldest first.
        self._paths = sorted(self._manifests, key=lambda path: _get_order(self._manifests[path]))
        self._outdated_errors: list[ApiError] = []

    def show_preview(self) -> None:
        """Prints what the import would do."""
        results, preview = self._preview()
        if self._output.is_table:
            self._print_preview(results, preview, self._output.line)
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
        if any(each.outcome == controller_pb2.IMPORT_OUTCOME_VALID for each in results.values()):
            self._print_preview(results, preview, self._print_for_user)
            self._warn_about_missing_volumes(results)
            click.confirm("Import these changes?", abort=True, err=True)

    def run(self) -> None:
        """Imports the files, and prints each result."""
        results: _Results = {}
        pending_paths = list(self._paths)
        while pending_paths:
            for path in pending_paths:
                try:
                    [response] = self._upload([path], check_only=False)
                except ApiError as error:
                    self._skip_outdated(path, error)
                    results.pop(path, None)
                    continue
                results[path] = response.result
                if response.result.outcome != controller_pb2.IMPORT_OUTCOME_GAP:
                    self._show_result(path, response.result)
            blocked_paths = _find_blocked(results)
            if len(blocked_paths) == len(pending_paths):
                for path in blocked_paths:
                    self._show_result(path, results[path])
                break
            pending_paths = blocked_paths
        self._check_complete(results)

    def _preview(self) -> tuple[_Results, controller_pb2.ImportPreview]:
        """Previews all files together, in the order in which `run` would succeed in importing them."""
        # A rejected file ends the call, so try the likely ones alone instead of uploading all others again for each.
        for path in list(self._paths):
            if 0 < self._manifests[path].expire_time.seconds <= time.time():
                self._try_preview([path])
        blocked_count = len(self._paths) + 1
        while self._paths:
            if not (responses := self._try_preview(self._paths)):
                continue
            results = {
                path: each.result for path, each in zip(self._paths, responses, strict=False)
            }
            blocked_paths = _find_blocked(results)
            paths = sorted(self._paths, key=blocked_paths.__contains__)
            if paths == self._paths or len(blocked_paths) >= blocked_count:
                return results, responses[-1].preview
            self._paths, blocked_count = paths, len(blocked_paths)
        return {}, controller_pb2.ImportPreview()

    def _try_preview(self, paths: Sequence[Path]) -> list[controller_pb2.ImportBundleResponse]:
        """Returns each file's result and then the preview, or nothing if one of the files was skipped as outdated."""
        responses = []
        try:
            for response in self._upload(paths, check_only=True):
                responses.append(response)  # noqa: PERF402 their number identifies a rejected file
        except ApiError as error:
            self._skip_outdated(paths[min(len(responses), len(paths) - 1)], error)
            return []
        return responses

    def _skip_outdated(self, path: Path, error: ApiError) -> None:
        """Skips a file that was rejected as outdated. Raises `error` if the file was rejected for another reason."""
        if error.reason not in OUTDATED_REASONS:
            raise error
        self._paths.remove(path)
        if _is_superseded(path, self._manifests):
            self._output.warn(f"{path.name}: skipped, {error.reason}; a newer bundle replaces it")
        else:
            self._output.warn(f"{path.name}: not imported, {error.reason}")
            self._outdated_errors.append(error)

    def _upload(
        self, paths: Sequence[Path], *, check_only: bool
    ) -> Iterator[controller_pb2.ImportBundleResponse]:
        """Uploads files in one call. Yields each file's result, and with `check_only` also the preview."""
        with self._output.progress() as progress:
            task = progress.add_task("sending", total=None)

            def iter_requests() -> Iterator[controller_pb2.ImportBundleRequest]:
                for index, path in enumerate(paths):
                    size_bytes = path.stat().st_size
                    progress.update(task, description=f"sending {path.name}", total=size_bytes)
                    yield controller_pb2.ImportBundleRequest(
                        size_bytes=size_bytes,
                        check_only=check_only,
                        pause_rollouts=self._pause_rollouts,
                        next_volume=index > 0,
                    )
                    with path.open("rb") as file:
                        while data := file.read(CHUNK_BYTES):
                            yield controller_pb2.ImportBundleRequest(data=data)
                            progress.update(task, completed=file.tell())

            response_count = 0
            for response in self._session.connection.stream(iter_requests):
                if response.HasField("progress"):
                    report, path = response.progress, paths[response_count]
                    progress.update(
                        task,
                        description=f"{enum_field_name(report, 'phase').lower()} {path.name}",
                        completed=report.done,
                        total=report.total or None,
                    )
                    continue
                response_count += 1
                yield response
                if response_count == len(paths) + check_only:
                    return
        raise ClientError(
            f"the controller did not report the result for {paths[-1]}",
            "it is safe to run the command again",
        )

    def _print_for_user(self, *parts: Cell) -> None:
        """Prints a line that the user must see, but that must not get into JSON or YAML output."""
        if self._output.is_table:
            self._output.line(*parts)
        else:
            self._output.note("  ".join(map(str, parts)), "")

    def _print_preview(
        self,
        results: _Results,
        preview: controller_pb2.ImportPreview,
        print_line: Callable[..., None],
    ) -> None:
        for path, result in results.items():
            print_line(*self._describe_result(path, result, "to apply"))
        payloads = {
            (payload.digest, payload.size_bytes): _get_payload_kind(result, payload.digest)
            for result in results.values()
            for payload in result.payloads
        }
        for (digest, size_bytes), kind in payloads.items():
            print_line(f"{kind} {digest}, {decimal(size_bytes)}")
        for line in (*format_preview(preview), *format_pauses(results.values(), "would be paused")):
            print_line(line)

    def _show_result(self, path: Path, result: controller_pb2.ImportResult) -> None:
        if not self._output.is_table:
            self._output.stream_message(result)
            return
        self._output.line(*self._describe_result(path, result, "applied"))
        for payload in result.payloads:
            stored = f"{decimal(payload.stored_bytes)} of {decimal(payload.size_bytes)} stored"
            self._output.note(
                f"{_get_payload_kind(result, payload.digest)} {payload.digest}: {stored}"
            )
        for line in format_pauses([result], "is paused"):
            self._output.line(line)

    def _describe_result(
        self, path: Path, result: controller_pb2.ImportResult, verb: str
    ) -> Iterator[Cell]:
        yield f"{path.name}:"
        yield enum_cell(result, "outcome")
        yield f"{format_count(result.events_applied, 'event')} {verb}, {result.events_repeated} already known"
        if result.rejected_batches:
            yield f"{format_count(result.rejected_batches, 'batch')} rejected: see `get unapplied-batches`"
        if result.outcome == controller_pb2.IMPORT_OUTCOME_GAP:
            yield from (f"missing {each}" for each in self._describe_missing_data(result))

    def _describe_missing_data(self, result: controller_pb2.ImportResult) -> list[str]:
        """Describes the data that must be imported before a volume can be applied."""
        descriptions = [
            f"events {gap.first_sequence} to {gap.last_sequence} of {gap.stream.domain} by {gap.stream.controller}"
            for gap in result.missing
        ] or ["the beginning of a payload"]
        if volumes := [each for each in self._find_missing_volumes(result) if each < result.volume]:
            return [f"{_format_volumes(volumes, result)} ({descriptions[0]})"]
        return descriptions

    def _find_missing_volumes(self, result: controller_pb2.ImportResult) -> list[int]:
        """Returns the volumes of an export that the controller lacks, and that are not among the files either."""
        given_volumes = {
            manifest.volume
            for manifest in self._manifests.values()
            if manifest.set_id == result.set_id
        }
        return [volume for volume in result.missing_volumes if volume not in given_volumes]

    def _warn_about_missing_volumes(self, results: _Results) -> None:
        for result in {each.set_id: each for each in results.values()}.values():
            if volumes := self._find_missing_volumes(result):
                self._output.warn(
                    f"the bundle from {result.exporter} is incomplete without "
                    f"{_format_volumes(volumes, result)}"
                )

    def _check_complete(self, results: _Results) -> None:
        """Names the missing volumes, and raises an error if a file is blocked or outdated."""
        self._warn_about_missing_volumes(results)
        if blocked_paths := _find_blocked(results):
            raise ClientError(
                f"cannot import {format_count(len(blocked_paths), 'file')} because earlier data is missing, such as "
                f"{self._describe_missing_data(results[blocked_paths[0]])[0]}",
                "import the earlier bundle or volume, or export again with --full; then import these files again",
            )
        # Raise this error last, so that one outdated bundle does not prevent the remaining bundles from being imported.
        if self._outdated_errors:
            raise self._outdated_errors[0]


def _get_order(manifest: bundle_pb2.Manifest) -> tuple[int, int, str, int]:
    return manifest.create_time.seconds, manifest.counter, manifest.set_id, manifest.volume


def _find_blocked(results: _Results) -> list[Path]:
    return [
        path
        for path, result in results.items()
        if result.outcome == controller_pb2.IMPORT_OUTCOME_GAP
    ]


def _get_payload_kind(result: controller_pb2.ImportResult, digest: str) -> str:
    return "advisories" if digest in result.feed_packs else "payload"


def _format_volumes(volumes: Sequence[int], result: controller_pb2.ImportResult) -> str:
    """Formats volume numbers, as in "volumes 2, 3 of 5"."""
    noun = "volume" if len(volumes) == 1 else "volumes"
    return f"{noun} {', '.join(map(str, volumes))} of {result.volumes}"


def _read_manifest(path: Path) -> bundle_pb2.Manifest:
    """Reads a bundle's manifest without verifying it.

    Returns an empty manifest for a corrupt file, so that the file is still uploaded and its rejection is recorded in
    the audit log.
    """
    # Imported lazily, because many commands load this module and few need cryptography.
    from souverix.formats.bundle.reader import read_unverified_manifest

    with path.open("rb") as file, suppress(InvalidBundle):
        return read_unverified_manifest(file)
    return bundle_pb2.Manifest()


def _skip_other_recipients(
    session: Session, manifests: Mapping[Path, bundle_pb2.Manifest]
) -> Mapping[Path, bundle_pb2.Manifest]:
    """Filters out bundles addressed to other controllers.

    If no bundle is addressed to this controller, nothing is filtered out, so that the import fails with an error.
    """
    if len({manifest.audience for manifest in manifests.values()}) == 1:
        return manifests
    controller = session.connection.call(controller_pb2.GetStatusRequest()).controller
    own_manifests = {
        path: manifest
        for path, manifest in manifests.items()
        if manifest.audience in (controller, "")
    }
    if not own_manifests:
        return manifests
    for path in sorted(manifests.keys() - own_manifests.keys()):
        session.output.note(f"{path.name}: skipped, addressed to {manifests[path].audience[:63]}")
    return own_manifests


def _is_superseded(path: Path, manifests: Mapping[Path, bundle_pb2.Manifest]) -> bool:
    """Returns whether `manifests` contains a newer bundle from the same exporter.

    A newer bundle supersedes an older bundle because it includes all unacknowledged events again.
    """
    candidate = manifests[path]
    return any(
        manifest.exporter == candidate.exporter
        and manifest.create_time.seconds > candidate.create_time.seconds
        for manifest in manifests.values()
    )
