"""Payloads: the content of artifacts, as one controller has it."""

from __future__ import annotations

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
from souverix.cli.commands.fleet.blobs import (
    MAX_STALLED_ATTEMPTS,
    download_and_verify,
    download_to_path,
)
from souverix.cli.results import columns_of, present, show_table
from souverix.cli.session import Session
from souverix.client import StatusCode
from souverix.client.errors import BadInput, Refused
from souverix.dial.limits import chunk_bytes
from souverix.manifest.archive import ReleaseFiles, read_archive
from souverix.payloads.pacing import ReceiveWindow
from souverix.settings.options import option
from souverix.templates.rendering import check
from souverix.v1 import payload_pb2

# The largest piece that a controller accepts.
PIECE_BYTES = 512 * 1024
# An upload sends about this many seconds of the link and a handshake's time, and then asks what has arrived. Otherwise
# buffers would take all of it at once, and neither the progress nor a dead link would show.
ROUND_S = 5.0
# Largest first round. A fast link pays one round trip for it.
MAX_FIRST_ROUND_BYTES = 16 * 1024 * 1024
# For how many seconds an upload is repeated that makes no progress. After a cut that the controller has not noticed, it
# refuses the next upload for 30 s.
RETRY_FOR_S = 45.0
# A link is slow if its handshake takes longer, in seconds.
SLOW_HANDSHAKE_S = 0.5
# A larger download is an error of the controller. No image of a host comes near it.
MAX_PAYLOAD_BYTES = 256 * 1024**3

_RESUMABLE = ("UPLOAD_OFFSET", "UPLOAD_STALLED")

COLUMNS = columns_of("digest", "state", "stored_bytes", "size_bytes", "uploaded", "reason")


@verbs.create.command("payload", short_help="Upload the content of an artifact.")
@click.argument("path", metavar="FILE")
@option(
    "--domain DOMAIN",
    "The domain that may have the payload: that of its artifact. Default: the controller's.",
    default="",
)
@options.reason_of_calls
def upload(session: Session, path: str, domain: str) -> None:
    """Upload a file to the controller. If it was interrupted, run it again: it continues where it stopped.

    \b
    souverixctl create payload rempart-1.4.7.deb
    """
    reply = payload_pb2.UploadPayloadResponse(payload=upload_file(session, path, domain))
    present(session, reply, lambda: session.output.line(f"{reply.payload.digest} is uploaded"))


def digest_of(path: str) -> str:
    """Returns the digest of a payload: "sha256:" and hexadecimal digits. Raises OSError."""
    with Path(path).open("rb") as file:
        return f"sha256:{hashlib.file_digest(file, 'sha256').hexdigest()}"


def release_files(file: IO[bytes], name: str) -> ReleaseFiles:
    """Returns the checked manifest and templates of a payload; empty if it has none. Raises BadInput and OSError."""
    try:
        release = read_archive(file) or ReleaseFiles()
        check(release.templates)
    except ValueError as error:
        raise BadInput(f"{name}: {error}", "correct it, and pack the release again") from error
    return release


def download_to(session: Session, digest: str, file: IO[bytes]) -> None:
    """Downloads a payload, and verifies it. Raises NotIntact and Refused."""
    request = payload_pb2.DownloadPayloadRequest(digest=digest)
    download_and_verify(session, request, file, MAX_PAYLOAD_BYTES, partial(_download, session))


def upload_file(session: Session, path: str, domain: str) -> payload_pb2.Payload:
    """Uploads what the controller lacks of a domain's payload, and shows the progress. Raises OSError and Refused."""
    digest = digest_of(path)
    with Path(path).open("rb") as file, session.output.progress() as progress:
        return _upload(session, digest, domain, file, progress)


def claim_held(session: Session, digest: str, size_bytes: int, domain: str) -> bool:
    """Makes a payload that the controller has an upload for a domain. False: it lacks some of it. Raises Refused."""
    if _held_bytes(session, digest) != size_bytes:
        return False
    request = payload_pb2.UploadPayloadRequest(
        digest=digest, size_bytes=size_bytes, offset=size_bytes, domain=domain
    )
    try:
        session.connection.call(lambda: iter([request]))
    except Refused as refused:
        if refused.reason not in _RESUMABLE:
            raise
        return False
    return True


def _held_bytes(session: Session, digest: str) -> int:
    """Returns how much of a payload the controller has. Raises `Refused`."""
    try:
        return session.connection.call(
            payload_pb2.GetPayloadRequest(digest=digest)
        ).payload.stored_bytes
    except Refused as refused:
        if refused.code is not StatusCode.PERMISSION_DENIED:
            raise
        return 0  # The refusal of the upload names the role that it needs; this one names a lesser role.


def _upload(
    session: Session, digest: str, domain: str, file: BinaryIO, progress: Progress
) -> payload_pb2.Payload:
    """Sends what the controller lacks of a file. Raises Refused."""
    size_bytes = Path(file.name).stat().st_size
    task = progress.add_task(digest[:19], total=size_bytes)
    upload = _PacedUpload(session, digest, file)
    stalls, held_before, moved_s = 0, -1, time.monotonic()
    while True:
        stored_bytes = _held_bytes(session, digest)
        if stored_bytes != held_before:
            stalls, held_before, moved_s = 0, stored_bytes, time.monotonic()

        def pieces(offset: int = stored_bytes) -> Iterator[payload_pb2.UploadPayloadRequest]:
            yield payload_pb2.UploadPayloadRequest(
                digest=digest, size_bytes=size_bytes, offset=offset, domain=domain
            )
            for position, data in upload.pieces(offset):
                yield payload_pb2.UploadPayloadRequest(data=data)
                progress.update(task, completed=position)

        try:
            reply = session.connection.call(pieces)
        except Refused as refused:
            stalls += 1
            is_retryable = refused.is_retryable_elsewhere or refused.reason in _RESUMABLE
            is_waiting = stored_bytes > 0 and time.monotonic() < moved_s + RETRY_FOR_S
            if not is_retryable or (stalls > MAX_STALLED_ATTEMPTS and not is_waiting):
                raise
        else:
            for replica, reason in sorted(reply.pending_replicas.items()):
                session.output.warn(f"replica {replica} may not have it yet: {reason}")
            return reply.payload


class _PacedUpload:
    """Reads a file as fast as it arrives at the controller. What it learns of the link outlasts a cut."""

    def __init__(self, session: Session, digest: str, file: BinaryIO) -> None:
        self._session = session
        self._digest = digest
        self._file = file
        self._round_bytes = 0

    def pieces(self, offset: int) -> Iterator[tuple[int, bytes]]:
        """Yields the pieces from an offset on, each with its end. Stops if the link fails."""
        handshake_s = self._session.connection.handshake_s
        size_bytes = chunk_bytes(handshake_s, PIECE_BYTES)
        # The first round is always small, because the controller may refuse the offset.
        round_bytes = 2 * chunk_bytes(handshake_s, MAX_FIRST_ROUND_BYTES)
        began, began_s, is_first = offset, time.monotonic(), True
        while data := os.pread(self._file.fileno(), size_bytes, offset):
            if offset - began >= round_bytes:
                try:
                    # The question waits behind the pieces.
                    _held_bytes(self._session, self._digest)
                except Refused:
                    return
                if not (is_first and self._round_bytes):
                    rate = (offset - began) / max(time.monotonic() - began_s, 0.001)
                    fitting = int(rate * (ROUND_S + handshake_s))
                    self._round_bytes = min(max(fitting, round_bytes // 2), 4 * round_bytes)
                round_bytes, is_first = self._round_bytes, False
                began, began_s = offset, time.monotonic()
            offset += len(data)
            yield offset, data


def _download(session: Session, request: payload_pb2.DownloadPayloadRequest) -> Iterator[Any]:
    """Yields the pieces of a payload. Raises `Refused`.

    Once a slow link was cut, the download is paced. Otherwise the controller fills whole records of TLS, and each cut
    loses one: four seconds at 32 kbit/s.
    """
    client = session.connection
    if client.handshake_s < SLOW_HANDSHAKE_S:
        yield from client.stream(request)
        return
    window = ReceiveWindow(request.offset, client.handshake_s / 2, 0, time.monotonic())
    # Each attempt has a thread of gRPC that reads its own queue.
    queues: list[SimpleQueue[Any]] = []

    def grants() -> Iterator[payload_pb2.DownloadPayloadPacedRequest]:
        first = window.grant()
        first.digest, first.offset = request.digest, request.offset
        queues.append(SimpleQueue())
        return chain([first], iter(queues[-1].get, None))

    try:
        for piece in client.stream(grants):
            if window.arrived(piece.offset + len(piece.data), piece.size_bytes, time.monotonic()):
                queues[-1].put(window.grant())
            yield piece
    finally:
        for queue in queues:
            queue.put(None)


@verbs.get.command("payload")
@click.argument("digest")
@option("--out FILE", "Download it to this file; - is stdout.", "path")
@options.replace_option
@listing.options()
def get_payload(session: Session, digest: str, path: str | None, replace: bool) -> None:
    """Show how much of a payload the controller has, or download it.

    A payload is the content of an artifact. For a download, a controller that lacks it fetches it from the controllers
    above. The file is written only after the whole payload matches its digest.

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
            partial(_download, session),
        )
        return
    reply = session.connection.call(payload_pb2.GetPayloadRequest(digest=digest))
    present(session, reply, lambda: show_table(session, COLUMNS, [reply.payload]))


@verbs.delete.command("payload")
@click.argument("digest")
@option("--force", "Delete it although an artifact declares it, or a node runs it.")
@options.reason_of_calls
def delete(session: Session, digest: str, force: bool) -> None:
    """Delete a payload at the controller. Controllers and nodes that have fetched it keep it.

    \b
    souverixctl delete payload sha256:9f86d0…
    """
    session.connection.call(payload_pb2.DeletePayloadRequest(digest=digest, force=force))
    session.output.line(f"{digest} is deleted")
