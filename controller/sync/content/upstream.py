"""Finds the content of an inherited artifact that a controller can get from its ancestors."""

from itertools import pairwise
from typing import NamedTuple

from controller.fleet.revisions.sites import has_manual_link
from controller.fleet.state_view import StateView, get_authority_table
from controller.fleet.supply.missing_content import content_key, list_record_domains


class UpstreamContent(NamedTuple):
    """The digests of an inherited artifact's content that a domain's ancestors store."""

    downloadable: set[str]
    #: Stored beyond an air gap, so it arrives only in a bundle.
    beyond_air_gap: set[str]


def find_upstream_content(state_view: StateView, domain: str, subject: str, reader: str) -> UpstreamContent:
    """Returns the content of an artifact in `domain` that the ancestors of the domain `reader` store."""
    content = UpstreamContent(set(), set())
    digests = content.downloadable
    for child, parent in pairwise(reversed(list_record_domains(state_view, domain, reader))):
        if has_manual_link(get_authority_table(state_view), child):
            digests = content.beyond_air_gap
        for write in state_view.siblings(content_key(domain, subject, parent)):
            digests.update(write.body().stored_digests)
    return content
