"""`souverixctl bundle export` and `import`, which sync air-gapped controllers by file.

Files are written atomically. The offline commands are in `souverix.cli.commands.federation.bundle_inspection`.
"""

import errno
import os
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any, BinaryIO

import click

from souverix.cli.bundles import (
    INCOMPLETE_EXPORT_MESSAGE,
    describe_missing_payloads,
    describe_payloads,
    parse_public_key,
)
from souverix.cli.commands.federation.bundle_import import BundleImport
from souverix.cli.commands.federation.bundle_review import describe_revision, format_resource_names
from souverix.cli.options import FILE, metadata_reason_option
from souverix.cli.output.sizes import parse_size
from souverix.cli.output.times import format_time, parse_duration
from souverix.cli.requests import apply_options
from souverix.cli.results import present
from souverix.cli.session import Session, Verbs
from souverix.client.errors import BadInput, ClientError
from souverix.files import sync_directory
from souverix.formatting import format_count
from souverix.settings.options import option
from souverix.v1 import controller_pb2

_WRITE_ADVICE = {
    errno.ENOSPC: "free up space, or write to another disk",
    errno.EFBIG: "FAT32 cannot store a file of 4 GiB or more; use a drive with exFAT",
}

files_argument = click.argument("files", metavar="FILE...", nargs=-1, required=True, type=FILE)

group = Verbs(
    "bundle",
    help="Sync air-gapped controllers using bundle files.\n\n"
    "A bundle contains the events that its recipient has not acknowledged yet. You can import bundles twice, late or in"
    " any order: known events are skipped, and missing ones are reported. The next bundle in the other direction"
    " contains the acknowledgements. A bundle for a child also contains the payloads that its nodes need.\n\n"
    "\b\n"
    "At the region:\n"
    "  souverixctl bundle export --to edge-zone-b1 --out stick/\n"
    "At the zone, import the bundle and export a reply:\n"
    "  souverixctl bundle import stick/*.svxb\n"
    "  souverixctl bundle export --to region-b --out stick/",
)


@group.command("export")
@option("--to CONTROLLER", "Controller ID or domain ID of the recipient.", "audience", required=True)
@option("--out DIR", "Output directory. Created if it does not exist.", "directory", default=".", type=FILE)
@option(
    "--volume-size SIZE",
    "Split the bundle into files of at most SIZE. Default: 4GB, which fits on FAT32.",
    "volume_bytes",
    type=parse_size,
)
@option("--valid-for DURATION", "Time until the bundle expires.", "validity", type=parse_duration, default="30d")
@option(
    "--encrypt-to KEY",
    "Encrypt the bundle to the recipient's public key, as printed by `bundle new-key`.",
    "recipient_public_key",
    type=parse_public_key,
)
@option("--full", "Include all data, even if the recipient has already acknowledged it.")
@option("--with-payload DIGEST", "Also include this payload or image. Repeatable.", "payloads", multiple=True)
@option(
    "--without-payload DIGEST",
    "Exclude this payload or image. Use `all` to exclude every payload not listed with --with-payload. Repeatable.",
    "without_payloads",
    multiple=True,
)
@metadata_reason_option
def export(session: Session, directory: Path, **option_values: Any) -> None:
    """Export a bundle for this controller's parent or one of its children.

    Files are written atomically, and existing files are not overwritten. The summary lists what the bundle carries and
    which revision of each policy a child gets, and warns if a newer revision is withheld.

    A bundle for a child includes the payloads of its nodes' desired versions, if the child does not have them and this
    controller can obtain them. For container images, only the missing layers for the nodes' platforms are included. The
    bundle also includes the advisories that the child needs.

    \b
    souverixctl bundle export --to edge-zone-b1 --out stick/
    souverixctl bundle export --to edge-zone-b1 --volume-size 700MB --valid-for 60d
    souverixctl bundle export --to edge-zone-b1 --without-payload all
    """
    request = controller_pb2.ExportBundleRequest()
    apply_options(request, option_values)
    directory.mkdir(parents=True, exist_ok=True)
    summary, paths = fetch_export(session, request, directory)
    present(session, summary, lambda: _show_export(session, summary, request.audience, paths))


def fetch_export(
    session: Session, request: controller_pb2.ExportBundleRequest, directory: Path, name: str = ""
) -> tuple[controller_pb2.ExportSummary, list[Path]]:
    """Requests an export, saves its volumes, and returns the export summary and the file paths.

    The volumes are saved in `directory` under the names suggested by the controller. For a single-volume export, `name`
    overrides the suggested name. Raises ApiError, BadInput or ClientError.
    """
    paths: list[Path] = []
    with session.output.progress() as progress:
        task = progress.add_task("selecting events", total=None)
        payload_task = progress.add_task("copying payloads", visible=False)
        replies = session.connection.stream(request)
        for reply in replies:
            if reply.HasField("progress"):
                progress_report = reply.progress
                progress.update(task, completed=progress_report.events, total=progress_report.events_total or None)
                total_payload_bytes = progress_report.payload_bytes_total
                progress.update(
                    payload_task,
                    completed=progress_report.payload_bytes,
                    total=total_payload_bytes,
                    visible=total_payload_bytes > 0,
                )
            elif reply.HasField("volume"):
                remaining_bytes, path = (
                    reply.volume.size,
                    directory / (name or validate_file_name(reply.volume.suggested_name)),
                )
                with create_file_atomically(path) as file:
                    task = progress.add_task(path.name, total=remaining_bytes)
                    while remaining_bytes and (chunk := next(replies, None)) is not None:
                        file.write(chunk.data)
                        remaining_bytes -= len(chunk.data)
                        progress.advance(task, len(chunk.data))
                    if remaining_bytes:
                        raise ClientError(INCOMPLETE_EXPORT_MESSAGE)
                paths.append(path)
            elif reply.HasField("summary"):
                return reply.summary, paths
    raise ClientError(INCOMPLETE_EXPORT_MESSAGE)


def validate_file_name(name: str) -> str:
    """Validates and returns a file name suggested by the controller. Raises ClientError if the name is empty, starts
    with a dot or contains a directory.
    """
    if not name or name != Path(name).name or name.startswith("."):
        raise ClientError(f"the controller suggested an unsafe file name: {name!r}")
    return name


@contextmanager
def create_file_atomically(
    path: Path,
    *,
    replace: bool = False,
    private: bool = False,
    advice: str = "move the existing file, or choose a different path with --out",
) -> Iterator[BinaryIO]:
    """Yields a temporary file that is renamed to `path` on success and deleted on error.

    Args:
        path: The destination path.
        replace: Whether to overwrite an existing file.
        private: Whether to make the file readable only by its owner.
        advice: The hint to show if the file already exists.

    Raises:
        BadInput: If the file exists and `replace` is false.
        ClientError: If the file does not fit on its file system.
        OSError: If the file cannot be written for another reason.
    """
    if path.exists() and not replace:
        raise BadInput(f"{path} already exists", advice)
    partial = path.with_name(f".{path.name}.partial")
    partial.unlink(missing_ok=True)
    # The mode is set at creation, because FAT32 and exFAT can reject chmod.
    descriptor = os.open(partial, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600 if private else 0o666)
    try:
        with os.fdopen(descriptor, "wb") as file:
            yield file
            file.flush()
            os.fsync(file.fileno())
        partial.replace(path)
    except OSError as error:
        if error.errno not in _WRITE_ADVICE:
            raise
        raise ClientError(f"failed to write {path}: {error.strerror}", _WRITE_ADVICE[error.errno]) from error
    finally:
        partial.unlink(missing_ok=True)
    sync_directory(path.parent)


def _show_export(session: Session, summary: controller_pb2.ExportSummary, audience: str, paths: Sequence[Path]) -> None:
    for path in paths:
        session.output.line(str(path))
    for resources in summary.resources:
        session.output.note(format_resource_names(resources))
    for revision in summary.revisions:
        report = session.output.warn if revision.withheld_revision else session.output.note
        report(describe_revision(revision, audience))
    for line in describe_payloads(summary):
        session.output.note(line)
    for warning in describe_missing_payloads(summary):
        session.output.warn(warning)
    expiry = format_time(summary.expire_time)
    session.output.note(
        f"{format_count(summary.events, 'event')} for {audience}; the bundle can be imported until {expiry}"
    )


@group.command("import")
@files_argument
@option("--dry-run", "Verify the bundles and list their changes, but import nothing.", "check_only")
@option(
    "--pause-rollouts",
    "Pause the rollouts in this controller's subtree before any node can start them. Requires the domain-admin role.",
)
@option("-y --yes", "Import without listing the changes and asking for confirmation.")
def import_(session: Session, files: Sequence[Path], check_only: bool, pause_rollouts: bool, yes: bool) -> None:
    """Import bundle files into the controller.

    On a terminal, the command first lists the changes and asks for confirmation.

    A rejected file has no effect. You can list the files in any order, because a file that depends on another is
    imported after it.

    Files from earlier transfers can stay in the directory. Bundles addressed to other controllers are skipped, but at
    least one must be addressed to this controller. A damaged, expired or wrongly signed file is skipped, and the others
    are imported. The command then fails, unless a newer bundle from the same exporter replaces that file. An invalid
    signature always fails the command.

    \b
    souverixctl bundle import --dry-run stick/*.svxb
    souverixctl bundle import stick/*.svxb
    souverixctl bundle import --pause-rollouts --yes stick/*.svxb
    """
    bundle_import = BundleImport(session, files, pause_rollouts=pause_rollouts)
    if check_only:
        bundle_import.show_preview()
        return
    if sys.stdin.isatty() and not yes:
        bundle_import.confirm()
    bundle_import.run()
