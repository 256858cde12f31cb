"""Commands that upload, download and delete payloads (the content of artifacts) on a controller."""

import hashlib
import os
import time
from collections.abc import Iterator
from functools import partial
from itertools import chain
from pathlib import Path
from queue import SimpleQueue
from typing import IO, Any, BinaryIO

import click
from rich.progress import Progress

from souverix.cli import listing, options, verbs
from souverix.cli.commands.fleet.blobs import MAX_STALLED_ATTEMPTS, download_and_verify, download_to_path
from souverix.cli.results import build_field_columns, present, show_table
from souverix.cli.session import Session
from souverix.client import StatusCode
from souverix.client.errors import ApiError, BadInput
from souverix.dial.limits import chunk_bytes
from souverix.manifest.archive import ReleaseFiles, read_archive
from souverix.payloads.pacing import ReceiveWindow
from souverix.settings.options import option
from souverix.templates.rendering import check
from souverix.v1 import payload_pb2

# The largest chunk that a controller accepts.
CHUNK_BYTES = 512 * 1024
# An upload sends data for about this long, plus the handshake time, and then checks how much has arrived. Without these
# checks, buffers would absorb the whole file and hide both progress and link failures.
ROUND_S = 5.0
# Limits the size of the first round. On a fast link, this costs one extra round trip.
MAX_FIRST_ROUND_BYTES = 16 * 1024 * 1024
# How long to retry an upload that makes no progress. If the controller has not noticed a dropped connection, it rejects
# new uploads of the payload for 30 s.
RETRY_WINDOW_S = 45.0
# A link is considered slow if its handshake takes at least this long.
SLOW_HANDSHAKE_S = 0.5
# A sanity limit on downloads, far above the size of any host image.
MAX_PAYLOAD_BYTES = 256 * 1024**3

_RESUMABLE_REASONS = ("UPLOAD_OFFSET", "UPLOAD_STALLED")

COLUMNS = build_field_columns("digest", "state", "stored_bytes", "size_bytes", "uploaded", "reason")


@verbs.create.command("payload", short_help="Upload the content of an artifact.")
@click.argument("path", metavar="FILE")
@option(
    "--domain DOMAIN",
    "Domain that may access the payload, normally its artifact's domain. Default: the controller's domain.",
    default="",
)
@options.metadata_reason_option
def upload(session: Session, path: str, domain: str) -> None:
    """Upload a payload to the controller. Run the command again to resume an interrupted upload.

    \b
    souverixctl create payload rempart-1.4.7.deb
    """
    reply = payload_pb2.UploadPayloadResponse(payload=upload_file(session, path, domain))
    present(session, reply, lambda: session.output.line(f"{reply.payload.digest} uploaded"))


def compute_file_digest(path: str) -> str:
    """Returns a file's digest as "sha256:HEX". Raises OSError."""
    with Path(path).open("rb") as file:
        return f"sha256:{hashlib.file_digest(file, 'sha256').hexdigest()}"


def read_release_files(file: IO[bytes], name: str) -> ReleaseFiles:
    """Reads and validates a payload's manifest and templates, if it has any. Raises BadInput or OSError."""
    try:
        release = read_archive(file) or ReleaseFiles()
        check(release.templates)
    except ValueError as error:
        raise BadInput(f"{name}: {error}", "fix the error and rebuild the release archive") from error
    return release


def download_payload(session: Session, digest: str, file: IO[bytes]) -> None:
    """Downloads a payload, and verifies it. Raises IntegrityError and ApiError."""
    request = payload_pb2.DownloadPayloadRequest(digest=digest)
    download_and_verify(session, request, file, MAX_PAYLOAD_BYTES, partial(_stream_payload, session))


def upload_file(session: Session, path: str, domain: str) -> payload_pb2.Payload:
    """Uploads a payload for a domain, skipping data that the controller already has. Raises OSError or ApiError."""
    digest = compute_file_digest(path)
    with Path(path).open("rb") as file, session.output.progress() as progress:
        return _upload_with_retries(session, digest, domain, file, progress)


def try_reuse_payload(session: Session, digest: str, size_bytes: int, domain: str) -> bool:
    """Registers a payload that the controller already stores as uploaded for `domain`, without sending any data.

    Returns False if the controller does not have all `size_bytes` bytes of `digest`. Raises ApiError.
    """
    if _fetch_stored_bytes(session, digest) != size_bytes:
        return False
    request = payload_pb2.UploadPayloadRequest(digest=digest, size_bytes=size_bytes, offset=size_bytes, domain=domain)
    try:
        session.connection.call(lambda: iter([request]))
    except ApiError as error:
        if error.reason not in _RESUMABLE_REASONS:
            raise
        return False
    return True


def _fetch_stored_bytes(session: Session, digest: str) -> int:
    """Returns how many bytes of a payload the controller has stored. Raises `ApiError`."""
    try:
        return session.connection.call(payload_pb2.GetPayloadRequest(digest=digest)).payload.stored_bytes
    except ApiError as error:
        if error.code is not StatusCode.PERMISSION_DENIED:
            raise
        # Ignore the denied lookup. The upload will fail with a clearer error that names the required role.
        return 0


def _upload_with_retries(
    session: Session, digest: str, domain: str, file: BinaryIO, progress: Progress
) -> payload_pb2.Payload:
    """Uploads the remaining part of a file, resuming after interruptions. Raises ApiError."""
    size_bytes = Path(file.name).stat().st_size
    task = progress.add_task(digest[:19], total=size_bytes)
    upload = _PacedUpload(session, digest, file)
    stalled_attempts, last_stored_bytes, last_progress_s = 0, -1, time.monotonic()
    while True:
        stored_bytes = _fetch_stored_bytes(session, digest)
        if stored_bytes != last_stored_bytes:
            stalled_attempts, last_stored_bytes, last_progress_s = 0, stored_bytes, time.monotonic()

        def iter_requests(offset: int = stored_bytes) -> Iterator[payload_pb2.UploadPayloadRequest]:
            yield payload_pb2.UploadPayloadRequest(digest=digest, size_bytes=size_bytes, offset=offset, domain=domain)
            for position, data in upload.iter_chunks(offset):
                yield payload_pb2.UploadPayloadRequest(data=data)
                progress.update(task, completed=position)

        try:
            reply = session.connection.call(iter_requests)
        except ApiError as error:
            stalled_attempts += 1
            is_retryable = error.is_retryable_elsewhere or error.reason in _RESUMABLE_REASONS
            is_in_retry_window = stored_bytes > 0 and time.monotonic() < last_progress_s + RETRY_WINDOW_S
            if not is_retryable or (stalled_attempts > MAX_STALLED_ATTEMPTS and not is_in_retry_window):
                raise
        else:
            for replica, reason in sorted(reply.pending_replicas.items()):
                session.output.warn(f"replica {replica} may not have received the payload yet: {reason}")
            return reply.payload


class _PacedUpload:
    """Reads a file at the rate at which the controller receives it. The rate estimate is kept across retries."""

    def __init__(self, session: Session, digest: str, file: BinaryIO) -> None:
        self._session = session
        self._digest = digest
        self._file = file
        self._round_bytes = 0

    def iter_chunks(self, offset: int) -> Iterator[tuple[int, bytes]]:
        """Yields (end offset, data) for each chunk, starting at `offset`. Stops early if the link fails.

        Chunks are sent in rounds of about `ROUND_S` seconds. After each round, the upload waits for the controller to
        catch up and updates its rate estimate.
        """
        handshake_s = self._session.connection.handshake_s
        size_bytes = chunk_bytes(handshake_s, CHUNK_BYTES)
        # Keep the first round small, because the controller may reject the offset.
        round_bytes = 2 * chunk_bytes(handshake_s, MAX_FIRST_ROUND_BYTES)
        round_offset, round_start_s, is_first_round = offset, time.monotonic(), True
        while data := os.pread(self._file.fileno(), size_bytes, offset):
            if offset - round_offset >= round_bytes:
                try:
                    # This request queues behind the chunks, so it returns once they have been transmitted.
                    _fetch_stored_bytes(self._session, self._digest)
                except ApiError:
                    return
                if not (is_first_round and self._round_bytes):
                    rate = (offset - round_offset) / max(time.monotonic() - round_start_s, 0.001)
                    target_bytes = int(rate * (ROUND_S + handshake_s))
                    self._round_bytes = min(max(target_bytes, round_bytes // 2), 4 * round_bytes)
                round_bytes, is_first_round = self._round_bytes, False
                round_offset, round_start_s = offset, time.monotonic()
            offset += len(data)
            yield offset, data


def _stream_payload(session: Session, request: payload_pb2.DownloadPayloadRequest) -> Iterator[Any]:
    """Yields the chunks of a payload. Raises `ApiError`.

    On a slow link, the client paces the download with flow control. Without pacing, the controller sends full-size TLS
    records, and each disconnect discards a partial record (up to four seconds of transfer at 32 kbit/s).
    """
    client = session.connection
    if client.handshake_s < SLOW_HANDSHAKE_S:
        yield from client.stream(request)
        return
    window = ReceiveWindow(request.offset, client.handshake_s / 2, 0, time.monotonic())
    # One queue per attempt, because gRPC consumes each attempt's requests in a separate thread.
    queues: list[SimpleQueue[Any]] = []

    def iter_grants() -> Iterator[payload_pb2.DownloadPayloadPacedRequest]:
        first_request = window.grant()
        first_request.digest, first_request.offset = request.digest, request.offset
        queues.append(SimpleQueue())
        return chain([first_request], iter(queues[-1].get, None))

    try:
        for chunk in client.stream(iter_grants):
            if window.record_progress(chunk.offset + len(chunk.data), chunk.size_bytes, time.monotonic()):
                queues[-1].put(window.grant())
            yield chunk
    finally:
        for queue in queues:
            queue.put(None)


@verbs.get.command("payload")
@click.argument("digest")
@option("--out FILE", "Download the payload to this file. Use - for stdout.", "path")
@options.replace_option
@listing.options()
def get_payload(session: Session, digest: str, path: str | None, replace: bool) -> None:
    """Show a payload's status on the controller, or download it.

    A payload is the content of an artifact. If you download a payload that the controller does not have, the controller
    fetches it from upstream. The output file is written only after the digest has been verified.

    \b
    souverixctl get payload sha256:9f86d0…
    souverixctl get payload sha256:9f86d0… --out rempart-1.4.7.deb
    """
    if path:
        download_to_path(
            session,
            payload_pb2.DownloadPayloadRequest(digest=digest),
            path,
            replace,
            MAX_PAYLOAD_BYTES,
            partial(_stream_payload, session),
        )
        return
    reply = session.connection.call(payload_pb2.GetPayloadRequest(digest=digest))
    present(session, reply, lambda: show_table(session, COLUMNS, [reply.payload]))


@verbs.delete.command("payload")
@click.argument("digest")
@option("--force", "Delete the payload even if an artifact references it or a node is running it.")
@options.metadata_reason_option
def delete(session: Session, digest: str, force: bool) -> None:
    """Delete a payload from this controller. Copies on other controllers and nodes are not affected.

    \b
    souverixctl delete payload sha256:9f86d0…
    """
    session.connection.call(payload_pb2.DeletePayloadRequest(digest=digest, force=force))
    session.output.line(f"{digest} deleted")
