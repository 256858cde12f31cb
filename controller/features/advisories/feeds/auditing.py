"""Builds the audit record for an advisory import from a file or URL."""

from collections.abc import Mapping
from typing import Any

from souverix.v1.advisory_feed_pb2 import Feed, ImportAdvisoriesResponse


def build_audit_fields(
    sha256: str, reply: ImportAdvisoriesResponse, old_feeds: Mapping[str, Feed], new_feeds: Mapping[str, Feed]
) -> dict[str, Any]:
    """Returns the `AuditRecord` fields that describe an import.

    Args:
        sha256: The hex digest of the imported file.
        reply: The import result.
        old_feeds: The feeds before the import, keyed by ecosystem.
        new_feeds: The feeds after the import, keyed by ecosystem.
    """
    return {
        "resource": f"advisories/sha256:{sha256}",
        "message": f"{reply.changed_count} advisories new or changed, {reply.unreadable_count} unreadable",
        "changes": [
            {"field": name, "old_value": _format_feed(old_feeds.get(name)), "new_value": _format_feed(feed)}
            for name, feed in new_feeds.items()
            if feed != old_feeds.get(name)
        ],
    }


def _format_feed(feed: Feed | None) -> str:
    if feed is None:
        return ""
    count = f"{feed.advisory_count} advisories"
    if not feed.HasField("content_time"):
        return count
    return f"{count} as of {feed.content_time.ToDatetime():%Y-%m-%d %H:%M:%S} UTC"
