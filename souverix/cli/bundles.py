"""The bundle logic that the CLI and the console share: which files to import in which order, and what to report."""

import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from typing import BinaryIO, Protocol

from rich.filesize import decimal

from souverix.client.errors import ApiError, BadInput, ClientError
from souverix.formats.bundle.errors import INVALID_BUNDLE_REASONS, BundleErrorReason, InvalidBundle
from souverix.formats.bundle.file_names import names_same_or_earlier_export
from souverix.formatting import format_count
from souverix.internal.v1 import bundle_pb2
from souverix.v1 import controller_pb2, payload_pb2, release_pb2

# Imported lazily, because many commands load this module and few need cryptography.
lazy from souverix.formats.bundle.reader import read_unverified_manifest

#: The largest upload chunk that a controller accepts.
CHUNK_BYTES = 1024 * 1024

#: Length of raw Ed25519 and X25519 public keys.
KEY_BYTES = 32

INCOMPLETE_EXPORT_MESSAGE = "the controller closed the stream before the export was complete"

#: The error reasons for a file that was damaged in transit or is outdated. A newer bundle makes up for it.
_REPLACEABLE_REASONS = frozenset(
    {
        BundleErrorReason.NOT_A_BUNDLE,
        BundleErrorReason.TRUNCATED,
        BundleErrorReason.TRAILING_BYTES,
        BundleErrorReason.HASH_MISMATCH,
        BundleErrorReason.MALFORMED,
        BundleErrorReason.TOO_LARGE,
        BundleErrorReason.KEY_REVOKED,
        "BUNDLE_EXPIRED",
    }
)

#: The error reasons that concern only one file, so that the other files can still be imported.
_SKIPPED_REASONS = _REPLACEABLE_REASONS | INVALID_BUNDLE_REASONS

#: The error reasons for a bundle that cannot be previewed, but whose import can repair a log or record a lost grant.
RECOVERY_REASONS = ("BUNDLE_CHAIN_CONFLICT", "BUNDLE_EXPORTER_NOT_ADMITTED", "BUNDLE_INTERRUPTED")

#: Longer IDs in an unverified manifest are truncated.
_MAX_ID_CHARS = 63


class _Named(Protocol):
    @property
    def name(self) -> str: ...


def parse_public_key(text: str) -> bytes:
    """Parses a hex-encoded raw public key. Raises BadInput."""
    with suppress(ValueError):
        key_bytes = bytes.fromhex(text)
        if len(key_bytes) == KEY_BYTES:
            return key_bytes
    raise BadInput(
        f"invalid public key {text[:80]!r}",
        "use the 64 hexadecimal digits printed by `souverix-controller keygen` or `bundle new-key`",
    )


def format_image(image: release_pb2.ImagePayloads, sizes: Mapping[str, int]) -> str:
    """Describes how much of an image a bundle contains. `sizes` maps bundled payload digests to sizes in bytes."""
    bundled_sizes = [sizes[digest] for digest in image.payloads if digest in sizes]
    return (
        f"image {image.release or image.digest} for {image.architecture}: "
        f"{len(bundled_sizes)} of its {len(image.payloads)} payloads, {decimal(sum(bundled_sizes))}"
    )


def describe_payloads(summary: controller_pb2.ExportSummary) -> Iterator[str]:
    """Yields a line for each image, advisory pack and other payload that an export contains."""
    sizes = {
        payload.digest: payload.size_bytes
        for payload in summary.payloads
        if payload.state == payload_pb2.PAYLOAD_STATE_PRESENT
    }
    yield from (format_image(image, sizes) for image in summary.images)
    image_payloads = {digest for image in summary.images for digest in image.payloads}
    for digest, size_bytes in sizes.items():
        if digest in summary.feed_packs:
            yield f"advisories {digest}, {decimal(size_bytes)}"
        elif digest not in image_payloads:
            yield f"payload {digest}, {decimal(size_bytes)}"


def describe_missing_payloads(summary: controller_pb2.ExportSummary) -> Iterator[str]:
    """Yields a warning for each payload that the recipient needs, but that an export does not contain."""
    for payload in summary.payloads:
        if payload.state != payload_pb2.PAYLOAD_STATE_PRESENT:
            reason_suffix = f" ({payload.reason})" if payload.reason else ""
            yield (
                f"the recipient needs payload {payload.digest}, but this controller does not have it "
                f"for that domain{reason_suffix}; upload it to the leader with --domain or import its image, "
                "then export again"
            )


def read_header(file: BinaryIO) -> bundle_pb2.Manifest:
    """Returns the manifest fields that identify a volume, without verifying them.

    Returns an empty manifest for a corrupt or unreadable file, so that the file is still uploaded and its rejection is
    recorded in the audit log.
    """
    try:
        manifest = read_unverified_manifest(file)
    except InvalidBundle, OSError:
        return bundle_pb2.Manifest()
    return bundle_pb2.Manifest(
        set_id=manifest.set_id[:_MAX_ID_CHARS],
        exporter=manifest.exporter[:_MAX_ID_CHARS],
        audience=manifest.audience[:_MAX_ID_CHARS],
        volume=manifest.volume,
        counter=manifest.counter,
        create_time={"seconds": manifest.create_time.seconds},
        expire_time={"seconds": manifest.expire_time.seconds},
    )


def find_blocked[File: _Named](results: Mapping[File, controller_pb2.ImportResult]) -> list[File]:
    """Returns the files that cannot be imported because earlier data is missing."""
    return [file for file, result in results.items() if result.outcome == controller_pb2.IMPORT_OUTCOME_GAP]


class BundleFiles[File: _Named]:
    """The files that a user wants to import together. `headers` has the result of `read_header` for each file."""

    def __init__(self, headers: Mapping[File, bundle_pb2.Manifest]) -> None:
        self._headers = dict(headers)
        #: The files that have not been skipped, in the order in which to import them.
        self.files = sorted(headers, key=lambda file: _get_order(headers[file]))
        self._rejections: dict[File, ApiError] = {}
        self._blocked_count = len(headers) + 1

    @property
    def has_several_recipients(self) -> bool:
        """Whether the files are addressed to more than one controller."""
        return len({header.audience for header in self._headers.values()}) > 1

    def skip_other_recipients(self, controller: str) -> list[str]:
        """Skips the files that are not addressed to `controller`, and returns a note for each.

        If no file is addressed to that controller, nothing is skipped, so that the import fails with an error.
        """
        own_files = [file for file in self.files if self._headers[file].audience in (controller, "")]
        if not own_files:
            return []
        notes = [
            f"{file.name}: skipped, addressed to {self._headers.pop(file).audience}"
            for file in self.files
            if file not in own_files
        ]
        self.files = own_files
        return notes

    def list_expired(self) -> list[File]:
        """Returns the files that the controller will probably reject as expired.

        A rejected file ends a preview. Previewing these files alone avoids uploading all others again for each.
        """
        now_s = time.time()
        return [file for file in self.files if 0 < self._headers[file].expire_time.seconds <= now_s]

    def skip_rejected(self, file: File, error: ApiError) -> str:
        """Skips a file that the controller has rejected, and returns a warning.

        Raises `error`, with the file's name added, if the other files should not be imported either.
        """
        warning = f"{file.name}: skipped, {error.reason}: {error.message}"
        error.message = f"{file.name}: {error.message}"
        if error.reason not in _SKIPPED_REASONS:
            raise error
        self.files.remove(file)
        self._rejections[file] = error
        return warning

    def defer_blocked(self, results: Mapping[File, controller_pb2.ImportResult]) -> bool:
        """Moves the blocked files of a preview to the end. Returns whether another preview can get further."""
        blocked_files = find_blocked(results)
        files = sorted(self.files, key=blocked_files.__contains__)
        if files == self.files or len(blocked_files) >= self._blocked_count:
            return False
        self.files, self._blocked_count = files, len(blocked_files)
        return True

    def describe_missing_data(self, result: controller_pb2.ImportResult) -> list[str]:
        """Describes the data that must be imported before a volume can be applied."""
        descriptions = [
            f"events {gap.first_sequence} to {gap.last_sequence} of {gap.stream.domain} by {gap.stream.controller}"
            for gap in result.missing
        ] or ["the beginning of a payload"]
        if volumes := [volume for volume in self._find_missing_volumes(result) if volume < result.volume]:
            return [f"{_format_volumes(volumes, result)} ({descriptions[0]})"]
        return descriptions

    def describe_missing_volumes(self, results: Mapping[File, controller_pb2.ImportResult]) -> list[str]:
        """Returns a warning for each export that is incomplete."""
        return [
            f"the bundle from {result.exporter} is incomplete without {_format_volumes(volumes, result)}; a site holds "
            "the commands and updates of such a bundle until you import the rest or a newer bundle"
            for result in {volume.set_id: volume for volume in results.values()}.values()
            if (volumes := self._find_missing_volumes(result))
        ]

    def describe_replaced(self, results: Mapping[File, controller_pb2.ImportResult]) -> list[str]:
        """Returns a note for each rejected or blocked file that is not needed."""
        return [
            f"{file.name}: a newer bundle replaces it"
            if self._headers[file].exporter
            else f"{file.name}: its content is unknown, but it is named like a bundle that a newer one replaces"
            for file in (*self._rejections, *find_blocked(results))
            if self._is_replaced(file, results)
        ]

    def check_complete(self, results: Mapping[File, controller_pb2.ImportResult]) -> None:
        """Raises `ClientError` if a file was rejected or is blocked, and has no replacement among `results`."""
        errors = [error for file, error in self._rejections.items() if not self._is_replaced(file, results)]
        # A lesser problem must not hide a possible forgery.
        for error in errors:
            if error.reason not in _REPLACEABLE_REASONS:
                raise error
        if blocked_files := [file for file in find_blocked(results) if not self._is_replaced(file, results)]:
            raise ClientError(
                f"cannot import {format_count(len(blocked_files), 'file')} because earlier data is missing, such as "
                f"{self.describe_missing_data(results[blocked_files[0]])[0]}",
                "import the earlier bundle or volume, or export again with --full; then import these files again",
            )
        if errors:
            raise errors[0]

    def _find_missing_volumes(self, result: controller_pb2.ImportResult) -> list[int]:
        """Returns the volumes of an export that the controller lacks, and that are not among the files either."""
        headers = (self._headers[file] for file in self.files)
        given_volumes = {header.volume for header in headers if header.set_id == result.set_id}
        return [volume for volume in result.missing_volumes if volume not in given_volumes]

    def _is_replaced(self, file: File, results: Mapping[File, controller_pb2.ImportResult]) -> bool:
        """Returns whether the controller has verified all volumes of a bundle that makes `file` unnecessary.

        That is an intact copy of the same bundle, or a newer one, which includes all unacknowledged events again.
        """
        if file in self._rejections and self._rejections[file].reason not in _REPLACEABLE_REASONS:
            return False
        header, blocked_files = self._headers[file], find_blocked(results)
        complete_bundles = [
            self._headers[other_file]
            for other_file, result in results.items()
            if other_file not in blocked_files and not result.missing_volumes
        ]
        if not header.exporter:  # The manifest is unreadable, as in an empty file.
            return any(names_same_or_earlier_export(file.name, bundle) for bundle in complete_bundles)
        return any(
            bundle.exporter == header.exporter and _get_age_order(bundle) >= _get_age_order(header)
            for bundle in complete_bundles
        )


def _get_age_order(header: bundle_pb2.Manifest) -> tuple[int, int]:
    return header.create_time.seconds, header.counter


def _get_order(header: bundle_pb2.Manifest) -> tuple[int, int, str, int]:
    return *_get_age_order(header), header.set_id, header.volume


def _format_volumes(volumes: Sequence[int], result: controller_pb2.ImportResult) -> str:
    """Formats volume numbers, as in "volumes 2, 3 of 5"."""
    noun = "volume" if len(volumes) == 1 else "volumes"
    return f"{noun} {', '.join(map(str, volumes))} of {result.volumes}"
