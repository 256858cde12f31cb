"""Joins advisories into vulnerabilities.

Each CVE is one vulnerability. A distribution's advisory often fixes several, and they do not become one by that. An
advisory without a CVE takes those of its aliases or of its upstream advisories.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable

from controller.features.advisories.osv.records import Advisory


def vulnerability_names(advisories: Collection[Advisory]) -> dict[str, tuple[str, ...]]:
    """Returns the sorted names of the vulnerabilities of each advisory, by its id.

    A name is a CVE, or else the first in the alphabet of the ids that are aliases of each other. The order of the
    advisories does not matter. A withdrawn one joins nothing.
    """
    names = {each.id: _cves(each.ids) for each in advisories}
    nameless = [each for each in advisories if not names[each.id]]
    if not nameless:
        return names
    known = {}
    for group in _alias_groups(each for each in advisories if not each.is_withdrawn):
        cves = _cves(name for id_ in group for name in (id_, *names.get(id_, ())))
        known.update(dict.fromkeys(group, cves or (min(group),)))
    for advisory in nameless:
        ids = advisory.upstream or (advisory.id,)
        names[advisory.id] = tuple(sorted({name for id_ in ids for name in known.get(id_, (id_,))}))
    return names


def _cves(ids: Iterable[str]) -> tuple[str, ...]:
    return tuple(sorted({id_ for id_ in ids if id_.startswith("CVE-")}))


def _alias_groups(advisories: Iterable[Advisory]) -> Iterable[set[str]]:
    """Yields the sets of ids that aliases connect."""
    neighbours: dict[str, list[str]] = {}
    for advisory in advisories:
        neighbours.setdefault(advisory.id, []).extend(advisory.aliases)
        for alias in advisory.aliases:
            neighbours.setdefault(alias, []).append(advisory.id)
    while neighbours:
        first, waiting = neighbours.popitem()
        group = {first}
        while waiting:
            group.add(id_ := waiting.pop())
            waiting += neighbours.pop(id_, ())
        yield group
