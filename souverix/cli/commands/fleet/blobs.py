"""Downloads blobs. The output file is created only after the content matches its digest."""

import hashlib
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from shutil import copyfileobj
from tempfile import TemporaryFile
from typing import IO, Any

import click

from souverix.cli import listing, options, verbs
from souverix.cli.commands.federation.bundle import create_file_atomically
from souverix.cli.commands.fleet.nodes import NODES
from souverix.cli.errors import IntegrityError
from souverix.cli.session import Session
from souverix.client.errors import ApiError, BadInput, ClientError
from souverix.settings.options import option
from souverix.trust.digests import is_digest
from souverix.v1 import node_pb2

# The largest known SBOMs are several hundred MiB.
MAX_BLOB_BYTES = 1024 * 1024 * 1024
# A download fails after this many consecutive attempts that receive no data.
MAX_STALLED_ATTEMPTS = 3


@verbs.get.command("blob", short_help="Download a node's package list, SBOM or other blob.")
@click.argument("source", metavar="DIGEST|NODE")
@option(
    "--name NAME", "Name of the blob in the node's inventory, such as packages. Optional if the node has only one blob."
)
@options.out_option
@options.replace_option
@listing.options(formats=())
@options.metadata_reason_option
def get_blob(session: Session, source: str, name: str | None, path: str, replace: bool) -> None:
    """Download and verify a blob, identified by digest or by its name in a node's inventory.

    If the content does not match its digest, nothing is written and the exit code is 8.

    \b
    souverixctl get blob a1-gw-1 --name packages --out packages.json
    souverixctl get blob sha256:9f86d0… --out sbom.json
    """
    digest = source if source.startswith("sha256:") else _find_node_blob_digest(session, source, name)
    download_to_path(
        session, node_pb2.DownloadBlobRequest(digest=digest), path, replace, MAX_BLOB_BYTES, session.connection.stream
    )


def _find_node_blob_digest(session: Session, node_id: str, name: str | None) -> str:
    _, node = NODES.fetch(session, f"nodes/{node_id.removeprefix('nodes/')}")
    blobs = node.inventory.blobs
    matches = [blob for blob in blobs if name in (None, blob.name)]
    if len(matches) != 1:
        names = ", ".join(blob.name for blob in blobs) or "none"
        raise BadInput(
            f"node {node_id} has {len(matches)} blobs{f' called {name}' if name else ''}",
            f"select a blob with --name; available blobs: {names}",
        )
    return str(matches[0].digest)


def download_to_path(
    session: Session, request: Any, path: str, replace: bool, max_bytes: int, stream: Callable[[Any], Iterator[Any]]
) -> None:
    """Downloads and verifies content, then writes it to a file or stdout.

    Args:
        session: The CLI session.
        request: A download request with `digest` and `offset` fields.
        path: The output path, or "-" for stdout.
        replace: Whether to overwrite an existing file.
        max_bytes: The largest download to accept.
        stream: Sends the request and yields the response chunks.

    Raises:
        BadInput: If the digest is malformed, or the file exists and `replace` is false.
        IntegrityError: If the content does not match the digest.
    """
    digest = request.digest
    if not is_digest(digest):
        raise BadInput(f"invalid digest {digest!r}", "use sha256: followed by 64 lowercase hexadecimal digits")
    if path == "-":
        with TemporaryFile() as buffer:
            download_and_verify(session, request, buffer, max_bytes, stream)
            buffer.seek(0)
            copyfileobj(buffer, sys.stdout.buffer)
        return
    advice = "choose a different path with --out, or overwrite the file with --replace"
    with create_file_atomically(Path(path), replace=replace, advice=advice) as file:
        download_and_verify(session, request, file, max_bytes, stream)
    session.output.note(f"{digest} verified and written to {path}")


def download_and_verify(
    session: Session, request: Any, file: IO[bytes], max_bytes: int, stream: Callable[[Any], Iterator[Any]]
) -> None:
    """Downloads content into `file`, resuming interrupted streams, and verifies its digest.

    `stream` sends `request` and yields the response chunks. Raises ClientError if the download stalls or exceeds
    `max_bytes`, and IntegrityError if the content is corrupt.
    """
    digest = request.digest
    hasher = hashlib.sha256()
    received_bytes = 0
    size_bytes: int | None = None
    stalled_attempts = 0
    with session.output.progress() as progress:
        task = progress.add_task(digest[:19], total=None)
        while size_bytes is None or received_bytes < size_bytes:
            start_offset = received_bytes
            try:
                request.offset = received_bytes
                for chunk in stream(request):
                    size_bytes = chunk.size_bytes
                    if chunk.offset != received_bytes or received_bytes + len(chunk.data) > size_bytes:
                        raise IntegrityError(
                            f"failed to download {digest}: received a chunk with an unexpected offset or size"
                        )
                    if size_bytes > max_bytes:
                        raise ClientError(f"{digest} is too large to download: {size_bytes} bytes (limit {max_bytes})")
                    hasher.update(chunk.data)
                    file.write(chunk.data)
                    received_bytes += len(chunk.data)
                    progress.update(task, total=size_bytes, completed=received_bytes)
            except ApiError as error:
                if not error.is_retryable_elsewhere or (
                    received_bytes == start_offset and stalled_attempts + 1 >= MAX_STALLED_ATTEMPTS
                ):
                    raise
            stalled_attempts = stalled_attempts + 1 if received_bytes == start_offset else 0
            if size_bytes == 0 or (size_bytes is not None and received_bytes == size_bytes):
                break
            if stalled_attempts >= MAX_STALLED_ATTEMPTS:
                raise ClientError(
                    f"failed to download {digest}: the controller repeatedly closed the stream at byte {received_bytes}"
                )
    if f"sha256:{hasher.hexdigest()}" != digest:
        raise IntegrityError(
            f"the downloaded data does not match {digest}",
            "nothing was written; try downloading from another controller",
        )
