"""Downloads of blobs. A file is written only after it matches its digest."""

from __future__ import annotations

import hashlib
import re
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
from souverix.cli.errors import NotIntact
from souverix.cli.session import Session
from souverix.client.errors import BadInput, ClientError, Refused
from souverix.settings.options import option
from souverix.v1 import node_pb2

_DIGEST = re.compile("sha256:[0-9a-f]{64}")
# The largest known SBOMs have several hundred MiB.
MAX_BLOB_BYTES = 1024 * 1024 * 1024
# Consecutive streams without new data, before the download fails.
MAX_BREAKS = 3


@verbs.get.command("blob", short_help="Download a package list, an SBOM or another blob of a node.")
@click.argument("source", metavar="DIGEST|NODE")
@option(
    "--name NAME",
    "Name of the blob in the node's inventory, such as packages. Default: the only one.",
)
@options.out_option
@options.replace_option
@listing.options(formats=())
@options.reason_of_calls
def get_blob(session: Session, source: str, name: str | None, path: str, replace: bool) -> None:
    """Download a blob and verify it. It is named by its digest, or by its name in the inventory of a node.

    The file is written only after the whole blob matches its digest. Exit code 8: it does not match.

    \b
    souverixctl get blob a1-gw-1 --name packages --out packages.json
    souverixctl get blob sha256:9f86d0… --out sbom.json
    """
    digest = source if source.startswith("sha256:") else _digest_at(session, source, name)
    save(
        session,
        node_pb2.DownloadBlobRequest(digest=digest),
        path,
        replace,
        MAX_BLOB_BYTES,
        session.connection.stream,
    )


def _digest_at(session: Session, id: str, name: str | None) -> str:
    _, node = NODES.fetch(session, f"nodes/{id.removeprefix('nodes/')}")
    blobs = node.inventory.blobs
    matches = [each for each in blobs if name in (None, each.name)]
    if len(matches) != 1:
        names = ", ".join(each.name for each in blobs) or "none"
        raise BadInput(
            f"node {id} has {len(matches)} blobs{f' called {name}' if name else ''}",
            f"choose one with --name; the node has: {names}",
        )
    return str(matches[0].digest)


def save(
    session: Session,
    request: Any,
    path: str,
    replace: bool,
    max_bytes: int,
    stream: Callable[[Any], Iterator[Any]],
) -> None:
    """Downloads what a request names by its `digest`, and writes it once it is verified; "-" is stdout.

    `stream` makes the call. Raises BadInput, NotIntact.
    """
    digest = request.digest
    if not _DIGEST.fullmatch(digest):
        raise BadInput(
            f"{digest!r} is not a digest", "write sha256: and 64 lower-case hexadecimal digits"
        )
    if path == "-":
        with TemporaryFile() as buffer:
            fetch(session, request, buffer, max_bytes, stream)
            buffer.seek(0)
            copyfileobj(buffer, sys.stdout.buffer)
        return
    advice = "choose another --out, or replace the file with --replace"
    with create_file_atomically(Path(path), replace=replace, advice=advice) as file:
        fetch(session, request, file, max_bytes, stream)
    session.output.note(f"{digest} verified and written to {path}")


def fetch(
    session: Session,
    request: Any,
    file: IO[bytes],
    max_bytes: int,
    stream: Callable[[Any], Iterator[Any]],
) -> None:
    """Downloads to `file`, and resumes after a broken stream. Raises ClientError and NotIntact."""
    digest = request.digest
    hasher = hashlib.sha256()
    received = 0
    size_bytes: int | None = None
    stalls = 0
    with session.output.progress() as progress:
        task = progress.add_task(digest[:19], total=None)
        while size_bytes is None or received < size_bytes:
            before = received
            try:
                request.offset = received
                for piece in stream(request):
                    size_bytes = piece.size_bytes
                    if piece.offset != received or received + len(piece.data) > size_bytes:
                        raise NotIntact(f"{digest}: the parts of the value do not match")
                    if size_bytes > max_bytes:
                        raise ClientError(
                            f"{digest} has {size_bytes} bytes; the maximum is {max_bytes}"
                        )
                    hasher.update(piece.data)
                    file.write(piece.data)
                    received += len(piece.data)
                    progress.update(task, total=size_bytes, completed=received)
            except Refused as refused:
                if not refused.is_retryable_elsewhere or (
                    received == before and stalls + 1 >= MAX_BREAKS
                ):
                    raise
            stalls = stalls + 1 if received == before else 0
            if size_bytes == 0 or (size_bytes is not None and received == size_bytes):
                break
            if stalls >= MAX_BREAKS:
                raise ClientError(f"{digest}: the controller stops the download at byte {received}")
    if f"sha256:{hasher.hexdigest()}" != digest:
        raise NotIntact(
            f"the downloaded data does not match {digest}",
            "nothing was written; download it from another controller",
        )
