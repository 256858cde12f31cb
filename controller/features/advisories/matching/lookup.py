"""Resolves a vulnerability or advisory ID to its advisories and matches."""

import sqlite3
from collections.abc import Sequence, Set
from typing import NamedTuple

from controller.features.advisories.feeds.store import FeedStore
from controller.features.advisories.matching.matches import MatchedVulnerability, Matches
from controller.features.advisories.osv.ecosystems import PackageKey
from controller.features.advisories.osv.records import Advisory
from controller.features.advisories.osv.vulnerabilities import vulnerability_names


class AdvisoryLookup(NamedTuple):
    """The vulnerabilities and advisories for an ID. A distribution advisory can cover several vulnerabilities."""

    #: Sorted vulnerability IDs. Empty if the requested ID is not in any feed.
    names: Sequence[str] = ()
    advisories: Sequence[Advisory] = ()
    matched: Sequence[MatchedVulnerability] = ()
    #: The packages listed in the advisories, excluding withdrawn advisories.
    packages: Set[PackageKey] = frozenset()
    #: False if an advisory is unreadable or not matched yet. The absence of a match is then inconclusive.
    is_matched: bool = True
    #: Whether a correction has removed the ID from every advisory that had it.
    is_retracted: bool = False


def look_up(feeds: FeedStore, matches: Matches, id_: str) -> AdvisoryLookup:
    """Resolves a vulnerability or advisory ID, ignoring case. Blocks.

    If the store is corrupt, returns the in-memory matches with `is_matched` set to False.
    """
    try:
        return _look_up_in_store(feeds, matches, id_)
    except sqlite3.DatabaseError:
        if not feeds.corruption:
            raise
    vulnerabilities = matches.vulnerabilities.values()
    matched = sorted(candidate for candidate in vulnerabilities if id_.lower() in map(str.lower, candidate.ids))
    return AdvisoryLookup([vulnerability.id for vulnerability in matched], matched=matched, is_matched=False)


def _look_up_in_store(feeds: FeedStore, matches: Matches, id_: str) -> AdvisoryLookup:
    """Resolves an ID and its aliases to advisories and matched vulnerabilities, using the feed store."""
    direct_hits, lowercase_id = list(feeds.find_by_any_id([id_])), id_.lower()
    case_variants = {alias for advisory in direct_hits for alias in advisory.ids if alias.lower() == lowercase_id}
    names = case_variants
    if case_variants and not lowercase_id.startswith("cve-"):
        equivalent_advisories = [
            advisory for advisory in direct_hits if not case_variants.isdisjoint((advisory.id, *advisory.aliases))
        ]
        names = {
            *(name for group in vulnerability_names(equivalent_advisories).values() for name in group),
            *(
                vulnerability.id
                for vulnerability in matches.vulnerabilities.values()
                if not case_variants.isdisjoint(vulnerability.ids)
            ),
        } or case_variants
    ids = names | case_variants
    advisories = [advisory for advisory in feeds.find_by_any_id(sorted(ids)) if not ids.isdisjoint(advisory.ids)]
    active_advisories = [advisory for advisory in advisories if not advisory.is_withdrawn]
    return AdvisoryLookup(
        sorted(names),
        advisories,
        sorted(filter(None, map(matches.vulnerabilities.get, names))),
        {key for advisory in active_advisories for key in advisory.entries},
        all(
            matches.modified_ms.get(advisory.id) == advisory.modified_ms
            or matches.packages.isdisjoint(advisory.entries)
            for advisory in active_advisories
        ),
        not names and feeds.has_ever_listed(id_),
    )
