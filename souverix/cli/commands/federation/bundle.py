"""Bundles: sync by file, for controllers without a link.

Each file gets its name only when it is complete. Offline inspection is in
`souverix.cli.commands.federation.bundle_inspection`.
"""

from __future__ import annotations

import os
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, BinaryIO

import click
from rich.filesize import decimal

from souverix.cli.options import FILE, reason_of_calls
from souverix.cli.output.output import Cell
from souverix.cli.output.sizes import parse_size
from souverix.cli.output.times import format_time, parse_duration
from souverix.cli.requests import fill
from souverix.cli.results import present, word
from souverix.cli.session import Session, Verbs
from souverix.client.errors import BadInput, ClientError, Refused
from souverix.formats.bundle.errors import BundleRefused
from souverix.formatting import counted, enum_field_name
from souverix.internal.v1 import bundle_pb2
from souverix.settings.options import option
from souverix.v1 import controller_pb2, payload_pb2, release_pb2

#: Bytes in one message to a controller. It accepts no larger messages.
PIECE_BYTES = 1024 * 1024

INCOMPLETE = "the controller ended the export before it was complete"

#: Length of raw Ed25519 and X25519 public keys.
KEY_BYTES = 32

#: Reasons for which a controller rejects a bundle that was valid on an earlier trip.
OUTDATED_REASONS = ("BUNDLE_EXPIRED", "BUNDLE_KEY_REVOKED")

FILES = click.argument("files", metavar="FILE...", nargs=-1, required=True, type=FILE)

group = Verbs(
    "bundle",
    help="Sync by file with a controller that has no link.\n\n"
    "A bundle contains the events that its recipient has not acknowledged yet. You can import bundles twice, late or in"
    " any order: known events are skipped, and missing ones are reported. The next bundle in the other direction"
    " contains the acknowledgements. A bundle for a child also contains the payloads that its nodes need.\n\n"
    "\b\n"
    "At the region:\n"
    "  souverixctl bundle export --to edge-zone-b1 --out stick/\n"
    "At the zone, then back:\n"
    "  souverixctl bundle import stick/*.svxb\n"
    "  souverixctl bundle export --to region-b --out stick/",
)


def read_public_key(text: str) -> bytes:
    """Parses a raw public key in hexadecimal digits. Raises BadInput."""
    with suppress(ValueError):
        raw = bytes.fromhex(text)
        if len(raw) == KEY_BYTES:
            return raw
    raise BadInput(
        f"{text[:80]!r} is not a public key",
        "write its 64 hexadecimal digits, as `souverix-controller keygen` and `bundle new-key` print them",
    )


@group.command("export")
@option(
    "--to CONTROLLER", "The recipient, by controller ID or domain ID.", "audience", required=True
)
@option(
    "--out DIR",
    "Directory for the files. It is created if necessary.",
    "directory",
    default=".",
    type=FILE,
)
@option(
    "--volume-size SIZE",
    "Split the bundle into files of at most SIZE, such as 100MB.",
    "volume_bytes",
    type=parse_size,
)
@option(
    "--valid-for DURATION",
    "How long the bundle can be imported.",
    "validity",
    type=parse_duration,
    default="30d",
)
@option(
    "--encrypt-to KEY",
    "Encrypt the bundle for this public key of the recipient, as `bundle new-key` prints it.",
    "recipient_public_key",
    type=read_public_key,
)
@option("--full", "Include everything, also what the recipient has acknowledged.")
@option(
    "--with-payload DIGEST",
    "Include this payload or image, too. Repeatable.",
    "payloads",
    multiple=True,
)
@option(
    "--without-payload DIGEST",
    "Leave this payload or image out; `all` leaves out all that --with-payload does not name. Repeatable.",
    "without_payloads",
    multiple=True,
)
@reason_of_calls
def export(session: Session, directory: Path, **given: Any) -> None:
    """Create a bundle for the parent or a child of the controller that you ask.

    Each file gets its name only when it is complete. An existing file is not overwritten.

    For a child, the bundle contains the payloads of all versions that are desired for its nodes, as far as the
    controller can get them and the child does not have them. Of an image, these are the layers that are missing there,
    for the platforms of these nodes. It also contains the advisories that the child needs.

    \b
    souverixctl bundle export --to edge-zone-b1 --out stick/
    souverixctl bundle export --to edge-zone-b1 --volume-size 4GB --valid-for 60d
    souverixctl bundle export --to edge-zone-b1 --without-payload all
    """
    request = controller_pb2.ExportBundleRequest()
    fill(request, given)
    directory.mkdir(parents=True, exist_ok=True)
    summary, paths = fetch_export(session, request, directory)
    present(session, summary, lambda: _show_export(session, summary, request.audience, paths))


def fetch_export(
    session: Session, request: controller_pb2.ExportBundleRequest, directory: Path, name: str = ""
) -> tuple[controller_pb2.ExportSummary, list[Path]]:
    """Requests an export and writes its files. Raises Refused, BadInput and ClientError.

    If `name` is given, the single file gets this name instead of the controller's proposal.
    """
    paths: list[Path] = []
    with session.output.progress() as progress:
        task = progress.add_task("selecting events", total=None)
        copying = progress.add_task("copying payloads", visible=False)
        replies = session.connection.stream(request)
        for reply in replies:
            if reply.HasField("progress"):
                reported = reply.progress
                progress.update(
                    task, completed=reported.events, total=reported.events_total or None
                )
                size = reported.payload_bytes_total
                progress.update(
                    copying, completed=reported.payload_bytes, total=size, visible=size > 0
                )
            elif reply.HasField("volume"):
                remaining_bytes, path = (
                    reply.volume.size,
                    directory / (name or plain_name(reply.volume.suggested_name)),
                )
                with new_file(path) as file:
                    task = progress.add_task(path.name, total=remaining_bytes)
                    while remaining_bytes and (part := next(replies, None)) is not None:
                        file.write(part.data)
                        remaining_bytes -= len(part.data)
                        progress.advance(task, len(part.data))
                    if remaining_bytes:
                        raise ClientError(INCOMPLETE, "export again")
                paths.append(path)
            elif reply.HasField("summary"):
                return reply.summary, paths
    raise ClientError(INCOMPLETE, "export again")


def plain_name(name: str) -> str:
    """Returns the name that a controller proposes for a file. Raises ClientError if it leads to another directory."""
    if not name or name != Path(name).name or name.startswith("."):
        raise ClientError(f"the controller proposes {name!r}, which is not a plain file name")
    return name


@contextmanager
def new_file(
    path: Path,
    *,
    replace: bool = False,
    private: bool = False,
    advice: str = "move the file, or choose another --out",
) -> Iterator[BinaryIO]:
    """Opens a file that gets its name when the block ends. After an error, it is deleted. Raises BadInput and OSError.

    With `private`, only its owner can read it.

    `advice` is shown if the file exists and must not be replaced.
    """
    if path.exists() and not replace:
        raise BadInput(f"{path} already exists", advice)
    partial = path.with_name(f".{path.name}.partial")
    try:
        with partial.open("wb") as file:
            if private:
                partial.chmod(0o600)
            yield file
            file.flush()
            os.fsync(file.fileno())
        partial.replace(path)
    finally:
        partial.unlink(missing_ok=True)


def format_image(image: release_pb2.ImagePayloads, sizes: Mapping[str, int]) -> str:
    """Describes how much of an image a bundle contains. `sizes` has its bytes, by payload."""
    contained = [sizes[digest] for digest in image.payloads if digest in sizes]
    return (
        f"image {image.release or image.digest} for {image.architecture}: "
        f"{len(contained)} of its {len(image.payloads)} payloads, {decimal(sum(contained))}"
    )


def _show_export(
    session: Session, summary: controller_pb2.ExportSummary, audience: str, paths: Sequence[Path]
) -> None:
    for path in paths:
        session.output.line(str(path))
    present_state = payload_pb2.PAYLOAD_STATE_PRESENT
    sizes = {
        each.digest: each.size_bytes for each in summary.payloads if each.state == present_state
    }
    for image in summary.images:
        session.output.note(format_image(image, sizes))
    in_images = {digest for image in summary.images for digest in image.payloads}
    for payload in summary.payloads:
        if payload.digest not in sizes:
            why = f" ({payload.reason})" if payload.reason else ""
            session.output.warn(
                f"payload {payload.digest} is needed there, but is not here for that domain{why}: upload it to the "
                "leader with --domain, or import its image there, and export again"
            )
        elif payload.digest in summary.feed_packs:
            session.output.note(f"advisories {payload.digest}, {decimal(payload.size_bytes)}")
        elif payload.digest not in in_images:
            session.output.note(f"payload {payload.digest}, {decimal(payload.size_bytes)}")
    until = format_time(summary.expire_time)
    session.output.note(
        f"{counted(summary.events, 'event')} for {audience}; the bundle can be imported until {until}"
    )


@group.command("import")
@FILES
@option("--dry-run", "Verify the bundles, but import nothing.", "check_only")
def import_(session: Session, files: Sequence[Path], check_only: bool) -> None:
    """Import bundles into the controller that you ask, file by file.

    If a file is refused, nothing of it takes effect. You can give the files in any order: those that need something
    from another one are imported after it.

    Files from earlier trips can stay in the directory. Bundles addressed to other controllers are skipped, unless none
    is addressed to this one. An expired bundle is skipped if a newer one from the same exporter is given.

    \b
    souverixctl bundle import stick/*.svxb
    """
    manifests = _skip_other_recipients(session, {path: _read_manifest(path) for path in files})
    waiting = list(manifests)
    outdated: list[Refused] = []
    while waiting:
        gaps = []
        for path in waiting:
            try:
                result = _import_one(session, path, check_only=check_only)
            except Refused as error:
                if error.reason not in OUTDATED_REASONS:
                    raise
                if _is_superseded(path, manifests):
                    session.output.warn(
                        f"{path.name}: skipped, {error.reason}; a newer bundle replaces it"
                    )
                else:
                    session.output.warn(f"{path.name}: not imported, {error.reason}")
                    outdated.append(error)
                continue
            if result.outcome == controller_pb2.IMPORT_OUTCOME_GAP and not check_only:
                gaps.append((path, result))
            else:
                _show_import(session, path, result)
        if len(gaps) == len(waiting):
            for path, result in gaps:
                _show_import(session, path, result)
            raise ClientError(
                f"{len(gaps)} of the files need what none of them contains, such as {_missing(gaps[0][1])[0]}",
                "import the earlier bundle or volume, or export again with --full; then import these files again",
            )
        waiting = [path for path, _ in gaps]
    # Raised last, so that one exporter's old file does not block the bundles of the others.
    if outdated:
        raise outdated[0]


def _read_manifest(path: Path) -> bundle_pb2.Manifest:
    """Returns the unverified manifest. It is empty for a damaged file, which the controller rejects and audits."""
    # Imported late: many commands load this module, and few need cryptography.
    from souverix.formats.bundle.reader import unverified_manifest

    with path.open("rb") as file, suppress(BundleRefused):
        return unverified_manifest(file)
    return bundle_pb2.Manifest()


def _skip_other_recipients(
    session: Session, manifests: Mapping[Path, bundle_pb2.Manifest]
) -> Mapping[Path, bundle_pb2.Manifest]:
    """Drops the bundles for other controllers. If none would remain, it keeps them all, so that the import fails."""
    if len({each.audience for each in manifests.values()}) == 1:
        return manifests
    controller = session.connection.call(controller_pb2.GetStatusRequest()).controller
    own = {path: each for path, each in manifests.items() if each.audience in (controller, "")}
    if not own:
        return manifests
    for path in sorted(manifests.keys() - own.keys()):
        session.output.note(f"{path.name}: skipped, addressed to {manifests[path].audience[:63]}")
    return own


def _is_superseded(path: Path, manifests: Mapping[Path, bundle_pb2.Manifest]) -> bool:
    """Tells whether there is a newer bundle from the same exporter, which repeats all unacknowledged events."""
    old = manifests[path]
    return any(
        each.exporter == old.exporter and each.create_time.seconds > old.create_time.seconds
        for each in manifests.values()
    )


def _import_one(session: Session, path: Path, *, check_only: bool) -> controller_pb2.ImportResult:
    with session.output.progress() as progress:
        size_bytes = path.stat().st_size
        task = progress.add_task(f"sending {path.name}", total=size_bytes)

        def pieces() -> Iterator[controller_pb2.ImportBundleRequest]:
            yield controller_pb2.ImportBundleRequest(size_bytes=size_bytes, check_only=check_only)
            with path.open("rb") as file:
                while data := file.read(PIECE_BYTES):
                    yield controller_pb2.ImportBundleRequest(data=data, check_only=check_only)
                    progress.update(task, completed=file.tell())

        for reply in session.connection.stream(pieces):
            if reply.HasField("result"):
                return reply.result
            reported = reply.progress
            description = f"{enum_field_name(reported, 'phase').lower()} {path.name}"
            progress.update(
                task, description=description, completed=reported.done, total=reported.total or None
            )
    raise ClientError(f"the controller did not report the result for {path}", "import it again")


def _show_import(session: Session, path: Path, result: controller_pb2.ImportResult) -> None:
    if not session.output.is_table:
        session.output.stream_message(result)
        return
    parts: list[Cell] = [
        f"{path.name}:",
        word(result, "outcome"),
        f"{counted(result.events_applied, 'event')} applied, {result.events_repeated} already known",
    ]
    if result.rejected_batches:
        parts.append(
            f"{counted(result.rejected_batches, 'batch')} refused: see `get unapplied-batches`"
        )
    if result.outcome == controller_pb2.IMPORT_OUTCOME_GAP:
        parts += [f"missing {each}" for each in _missing(result)]
    session.output.line(*parts)
    for payload in result.payloads:
        amount = f"{decimal(payload.stored_bytes)} of {decimal(payload.size_bytes)} here"
        kind = "advisories" if payload.digest in result.feed_packs else "payload"
        session.output.note(f"{kind} {payload.digest}: {amount}")


def _missing(result: controller_pb2.ImportResult) -> list[str]:
    """Describes what must be imported before a volume."""
    return [
        f"events {gap.first_sequence} to {gap.last_sequence} of {gap.stream.domain} by {gap.stream.controller}"
        for gap in result.missing
    ] or ["the beginning of a payload"]
