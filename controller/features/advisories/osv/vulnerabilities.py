"""Groups advisories into vulnerabilities.

Each CVE is a separate vulnerability, even if one distribution advisory fixes several CVEs. An advisory without a CVE
inherits the CVEs of its aliases or upstream advisories.
"""

from collections.abc import Collection, Iterable

from controller.features.advisories.osv.records import Advisory


def vulnerability_names(advisories: Collection[Advisory]) -> dict[str, tuple[str, ...]]:
    """Maps each advisory ID to the sorted names of its vulnerabilities.

    A name is a CVE ID or, if there is none, the alphabetically first ID in a group of aliases. The result does not
    depend on the input order. Withdrawn advisories do not link aliases.
    """
    names = {advisory.id: _cves(advisory.ids) for advisory in advisories}
    without_cve = [advisory for advisory in advisories if not names[advisory.id]]
    if not without_cve:
        return names
    names_by_alias = {}
    for group in _alias_groups(advisory for advisory in advisories if not advisory.is_withdrawn):
        cves = _cves(name for id_ in group for name in (id_, *names.get(id_, ())))
        names_by_alias.update(dict.fromkeys(group, cves or (min(group),)))
    for advisory in without_cve:
        ids = advisory.upstream or (advisory.id,)
        names[advisory.id] = tuple(sorted({name for id_ in ids for name in names_by_alias.get(id_, (id_,))}))
    return names


def _cves(ids: Iterable[str]) -> tuple[str, ...]:
    return tuple(sorted({id_ for id_ in ids if id_.startswith("CVE-")}))


def _alias_groups(advisories: Iterable[Advisory]) -> Iterable[set[str]]:
    """Yields the connected components of the alias graph."""
    neighbours: dict[str, list[str]] = {}
    for advisory in advisories:
        neighbours.setdefault(advisory.id, []).extend(advisory.aliases)
        for alias in advisory.aliases:
            neighbours.setdefault(alias, []).append(advisory.id)
    while neighbours:
        start_id, stack = neighbours.popitem()
        group = {start_id}
        while stack:
            group.add(id_ := stack.pop())
            stack += neighbours.pop(id_, ())
        yield group
