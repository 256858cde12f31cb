"""Commands that list and import a controller's security advisory feeds."""

import os
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import click

from souverix.cli import listing, options, verbs
from souverix.cli.output.times import format_age
from souverix.cli.results import Columns, present, show_table
from souverix.cli.session import Session
from souverix.client.errors import BadInput
from souverix.settings.options import option
from souverix.v1 import advisory_feed_pb2

# Small enough that a chunk arrives well within the controller's timeout, even at 32 kbit/s.
CHUNK_BYTES = 64 * 1024


def _format_state(feed: advisory_feed_pb2.Feed) -> str:
    if not feed.HasField("content_time"):
        return "individual records only"
    return "stale" if feed.stale else "current"


FEED_COLUMNS: Columns = {
    "ECOSYSTEM": "ecosystem",
    "ADVISORIES": "advisory_count",
    "UNREADABLE": "unreadable_count",
    "AGE": lambda feed: format_age(feed.content_time),
    "STATE": _format_state,
}


@verbs.get.command("feeds")
@listing.options(advisory_feed_pb2.ListFeedsRequest)
def list_feeds(session: Session, **option_values: Any) -> None:
    """List the controller's advisory feeds and their age.

    AGE is the age of the newest record in the last complete archive, not the time since the import. A controller
    receives feeds from its parent for the ecosystems that appear in its SBOMs.

    \b
    souverixctl get feeds
    """
    empty_note = (
        "no advisory feeds; import advisories on this controller or upstream with `souverixctl create advisories FILE`"
    )
    reply = listing.send_list(session, advisory_feed_pb2.ListFeedsRequest(), option_values, FEED_COLUMNS, empty_note)
    for source, problem in sorted(reply.problems.items()):
        session.output.warn(f"{source}: {problem}")


@verbs.create.command("advisories", short_help="Import advisories in the OSV format.")
@click.argument("path", metavar="FILE")
@option("--complete", "Treat the archive as complete even if it has too few records.", is_flag=True)
@options.metadata_reason_option
def import_advisories(session: Session, path: str, complete: bool) -> None:
    """Import a zip or tar.xz archive of OSV records, or a single record. Advisories are replicated downstream.

    An ecosystem's whole archive is a complete feed, so packages that it does not mention are considered unaffected. A
    small archive or a single JSON record adds only its advisories. A corrupt archive is rejected, and an older archive
    never overwrites newer records.

    \b
    souverixctl create advisories all.zip
    souverixctl create advisories GHSA-jfh8-c2jp-5v3q.json
    """
    if path.startswith(("http://", "https://")):
        raise BadInput(
            "FILE cannot be a URL",
            "download the file first, or add the URL to [[advisories.sources]] in the controller configuration",
        )
    with Path(path).open("rb") as file, session.output.progress() as progress:
        if not file.seekable():
            raise BadInput(f"cannot import from {path} because it is a pipe", "save the data to a regular file first")
        task = progress.add_task("importing", total=Path(path).stat().st_size)

        def iter_requests() -> Iterator[advisory_feed_pb2.ImportAdvisoriesRequest]:
            yield advisory_feed_pb2.ImportAdvisoriesRequest(complete=complete)
            offset = 0
            while data := os.pread(file.fileno(), CHUNK_BYTES, offset):
                yield advisory_feed_pb2.ImportAdvisoriesRequest(data=data)
                offset += len(data)
                progress.update(task, completed=offset)

        reply = session.connection.call(iter_requests)
    present(session, reply, lambda: _show_import_result(session, reply))


def _show_import_result(session: Session, reply: advisory_feed_pb2.ImportAdvisoriesResponse) -> None:
    output = session.output
    output.line(
        f"advisories: {reply.changed_count} new or changed, {reply.known_count} already up to date, "
        f"{reply.unreadable_count} unreadable"
    )
    if reply.feeds:
        show_table(session, FEED_COLUMNS, reply.feeds)
    if reply.skipped_count:
        output.note(f"advisories skipped because their ecosystem is unsupported: {reply.skipped_count}")
    for record in reply.unreadable:
        output.warn(f"skipped {record.file}: {record.reason}")
    for ecosystem in reply.partial_ecosystems:
        output.warn(
            f"the archive has too few {ecosystem} advisories to be a complete feed, so it rules out no package; "
            "if it is complete, import it again with --complete"
        )
    for feed in reply.feeds:
        if feed.newer_schema_count:
            output.warn(
                f"{feed.ecosystem} records with a newer OSV schema, which rule out no package: "
                f"{feed.newer_schema_count}; upgrade the controller, and import the archive again"
            )
    for replica in reply.pending_replicas:
        output.warn(f"replica {replica} may not have received the advisories yet")
