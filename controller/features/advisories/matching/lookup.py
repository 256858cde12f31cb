"""Finds what an id means: its advisories, and the vulnerabilities that were matched for them."""

from __future__ import annotations

import sqlite3
from collections.abc import Sequence, Set
from typing import NamedTuple

from controller.features.advisories.feeds.store import FeedStore
from controller.features.advisories.matching.matches import Matched, Matches
from controller.features.advisories.osv.ecosystems import PackageKey
from controller.features.advisories.osv.records import Advisory
from controller.features.advisories.osv.vulnerabilities import vulnerability_names


class Named(NamedTuple):
    """What an id names. That of a distribution's advisory can name several vulnerabilities."""

    #: The names of the vulnerabilities, sorted. Empty: no feed has the id.
    names: Sequence[str] = ()
    advisories: Sequence[Advisory] = ()
    matched: Sequence[Matched] = ()
    #: The packages of the advisories that are not withdrawn.
    packages: Set[PackageKey] = frozenset()
    #: False: an advisory is unreadable, or newer than the matches, so they rule nothing out.
    is_matched: bool = True


def look_up(feeds: FeedStore, matches: Matches, id_: str) -> Named:
    """Returns what an id names, whatever its case. Blocks.

    If the store is damaged, it has what was matched before, and rules nothing out.
    """
    try:
        return _in_store(feeds, matches, id_)
    except sqlite3.DatabaseError:
        if not feeds.damage:
            raise
    everywhere = matches.vulnerabilities.values()
    matched = sorted(each for each in everywhere if id_.lower() in map(str.lower, each.ids))
    return Named([each.id for each in matched], matched=matched, is_matched=False)


def _in_store(feeds: FeedStore, matches: Matches, id_: str) -> Named:
    direct, asked = list(feeds.named([id_])), id_.lower()
    spellings = {each for advisory in direct for each in advisory.ids if each.lower() == asked}
    names = spellings
    if spellings and not asked.startswith("cve-"):
        own = [each for each in direct if not spellings.isdisjoint((each.id, *each.aliases))]
        names = {
            *(name for each in vulnerability_names(own).values() for name in each),
            *(e.id for e in matches.vulnerabilities.values() if not spellings.isdisjoint(e.ids)),
        } or spellings
    ids = names | spellings
    advisories = [each for each in feeds.named(sorted(ids)) if not ids.isdisjoint(each.ids)]
    in_force = [each for each in advisories if not each.is_withdrawn]
    return Named(
        sorted(names),
        advisories,
        sorted(filter(None, map(matches.vulnerabilities.get, names))),
        {key for each in in_force for key in each.entries},
        all(
            matches.modified_ms.get(each.id) == each.modified_ms
            or matches.packages.isdisjoint(each.entries)
            for each in in_force
        ),
    )
