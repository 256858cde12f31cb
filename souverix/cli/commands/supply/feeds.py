"""Feeds: the advisories that a controller has."""

from __future__ import annotations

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

# At 32 kbit/s, a piece arrives well before the controller gives up.
PIECE_BYTES = 64 * 1024


def _state(feed: advisory_feed_pb2.Feed) -> str:
    if not feed.HasField("content_time"):
        return "single records only"
    return "stale" if feed.stale else "current"


FEEDS: Columns = {
    "ECOSYSTEM": "ecosystem",
    "ADVISORIES": "advisory_count",
    "UNREADABLE": "unreadable_count",
    "AGE": lambda feed: format_age(feed.content_time),
    "STATE": _state,
}


@verbs.get.command("feeds")
@listing.options(advisory_feed_pb2.ListFeedsRequest)
def list_feeds(session: Session, **given: Any) -> None:
    """List the feeds of advisories at the controller that you ask, with their age.

    AGE is that of the newest record in the last whole archive, not that of its import. A controller gets from its
    parent the feeds of the ecosystems that its SBOMs name.

    \b
    souverixctl get feeds
    """
    empty = "no feeds: import one here or above, with `souverixctl create advisories FILE`"
    reply = listing.send_list(session, advisory_feed_pb2.ListFeedsRequest(), given, FEEDS, empty)
    for source, problem in sorted(reply.problems.items()):
        session.output.warn(f"{source}: {problem}")


@verbs.create.command("advisories", short_help="Import advisories in the OSV format.")
@click.argument("path", metavar="FILE")
@option(
    "--complete",
    "Count the archive as whole, although it is much smaller than the one before.",
    is_flag=True,
)
@options.reason_of_calls
def import_advisories(session: Session, path: str, complete: bool) -> None:
    """Import a zip archive of OSV records, or one record. The controllers below get them, too.

    An archive stands for all that is known about its ecosystems: a package that it does not name is not affected. One
    record in JSON adds only itself. A damaged archive changes nothing, and an old one takes nothing back.

    \b
    souverixctl create advisories all.zip
    souverixctl create advisories GHSA-jfh8-c2jp-5v3q.json
    """
    if path.startswith(("http://", "https://")):
        raise BadInput(
            "FILE cannot be a URL",
            "download it, or add it to [[advisories.sources]] in the controller's settings",
        )
    with Path(path).open("rb") as file, session.output.progress() as progress:
        if not file.seekable():
            raise BadInput(f"{path} is a pipe", "save it to a file, and import that")
        task = progress.add_task("importing", total=Path(path).stat().st_size)

        def pieces() -> Iterator[advisory_feed_pb2.ImportAdvisoriesRequest]:
            yield advisory_feed_pb2.ImportAdvisoriesRequest(complete=complete)
            offset = 0
            while data := os.pread(file.fileno(), PIECE_BYTES, offset):
                yield advisory_feed_pb2.ImportAdvisoriesRequest(data=data)
                offset += len(data)
                progress.update(task, completed=offset)

        reply = session.connection.call(pieces)
    present(session, reply, lambda: _show(session, reply))


def _show(session: Session, reply: advisory_feed_pb2.ImportAdvisoriesResponse) -> None:
    output = session.output
    output.line(
        f"advisories: {reply.changed_count} new or changed, {reply.known_count} not newer than those here, "
        f"{reply.unreadable_count} unreadable"
    )
    if reply.feeds:
        show_table(session, FEEDS, reply.feeds)
    if reply.skipped_count:
        output.note(f"left out, because their ecosystems cannot be matched: {reply.skipped_count}")
    for record in reply.unreadable:
        output.warn(f"{record.file} is left out: {record.reason}")
    for ecosystem in reply.partial_ecosystems:
        output.warn(
            f"the age of {ecosystem} stays, because the archive is much smaller than the one before; "
            "if it is whole, import it again with --complete"
        )
    for replica in reply.pending_replicas:
        output.warn(f"replica {replica} may not have them yet")
