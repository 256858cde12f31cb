"""Selects the vulnerabilities that get attention items: the worst of each domain. All functions block."""

from __future__ import annotations

import functools
from collections import defaultdict
from collections.abc import Iterable, Iterator
from typing import Final, NamedTuple
from urllib.parse import quote

import numpy as np
import numpy.typing as npt

from controller.features.advisories.matching.matches import WORST_FIRST, Matched
from controller.features.advisories.matching.postings import Numbers
from controller.features.advisories.matching.survey import Finding, Survey
from controller.features.advisories.osv.evaluation import Status
from controller.features.advisories.osv.severity import Level, Severity
from controller.features.supply.sboms.sbom import Component

#: Most items of single vulnerabilities in a domain. One old host has hundreds, and would hide all other kinds.
MAX_ITEMS: Final = 20

#: The subject of the item for all others.
OTHERS: Final = "vulnerabilities/others"

#: Ranks that one level takes, and the rank of what a domain does not have.
_RANKS_PER_LEVEL: Final = 256
_ABSENT: Final = _RANKS_PER_LEVEL * len(WORST_FIRST)


class Affected(NamedTuple):
    """The nodes of one domain that have a vulnerability in one component."""

    domain: str
    vulnerability: str
    #: Empty: their hosts.
    component: str
    severity: Severity
    rows: Numbers
    #: The versions of the component that have it.
    versions: frozenset[str]
    #: Each installed package, and its fixed version.
    packages: frozenset[tuple[Component, str]]
    #: False: they had it, and it is not known what they have now.
    is_known: bool = True

    @property
    def subject(self) -> str:
        """The subject of its item."""
        return subject_of(self.vulnerability, self.component)


class Others(NamedTuple):
    """The vulnerabilities of a domain beyond `MAX_ITEMS`. One in two components counts twice."""

    number: int
    worst: Level


def subject_of(vulnerability: str, component: str) -> str:
    """Returns the subject of an item."""
    place = f"components/{component}" if component else "hosts"
    return f"vulnerabilities/{quote(vulnerability, safe=':')}/{place}"


def needs_attention(matched: Matched) -> bool:
    """Tells whether a vulnerability is present, has a fix, and is not rated unimportant."""
    is_present = matched.status is Status.AFFECTED
    return is_present and matched.has_fix and matched.severity.level is not Level.UNIMPORTANT


class Selection:
    """What needs attention in a survey of nodes. `earlier` is the previous selection of this process."""

    def __init__(self, survey: Survey, earlier: Selection | None) -> None:
        self._survey = survey
        places = survey.uses.places
        self._codes = {name: n for n, name in enumerate(dict.fromkeys(e.domain for e in places))}
        of_places = np.array([self._codes[each.domain] for each in places], np.int64)
        self._domain_of_use = of_places[survey.uses.place_codes]
        #: By subject, its rank in each domain. Severities differ between distributions, and so between domains.
        self._ranks: dict[str, npt.NDArray[np.int16]] = {}
        self.others: dict[str, Others] = {}
        self.affected = list(self._worst())
        #: By domain and subject of an item, the nodes that had it, and of which that is unknown now.
        self._unknown_rows: dict[tuple[str, str], Numbers] = {}
        self.affected += self._unknown_now(earlier) if earlier else []
        #: Domains and components that have waited for an SBOM or a feed since the start, and their items in that time.
        self._never_read: set[tuple[str, str]] = survey.unread() | survey.without_feed()
        self._shown = {(each.domain, each.subject) for each in self.affected}
        self._shown |= {(domain, OTHERS) for domain in self.others}
        self._once_shown: set[tuple[str, str]] = set(self._shown)
        if earlier is not None:
            self._never_read &= earlier._never_read
            self._once_shown |= {each for each in earlier._once_shown if self._is_unread(*each)}

    def may_exist(self, domain: str, subject: str) -> bool:
        """Tells whether the cause of an item may exist, also if it has made room, or was found before the start."""
        if self._is_present(domain, subject) or (domain, subject) in self._shown:
            return True
        return (domain, subject) not in self._once_shown and self._is_unread(domain, subject)

    def _is_present(self, domain: str, subject: str) -> bool:
        ranks, code = self._ranks.get(subject), self._codes.get(domain)
        return ranks is not None and code is not None and bool(ranks[code] < _ABSENT)

    def _is_unread(self, domain: str, subject: str) -> bool:
        if subject == OTHERS:
            return any(each == domain for each, _ in self._never_read)
        return (domain, subject.partition("/components/")[2]) in self._never_read

    def _worst(self) -> Iterator[Affected]:
        causes = []
        for matched in filter(needs_attention, self._survey.vulnerabilities()):
            for component, findings in self._by_component(matched).items():
                ranks = np.full(len(self._codes), _ABSENT, np.int16)
                for finding in sorted(findings, key=_rank_of, reverse=True):
                    ranks[self._domain_of_use[finding.uses]] = _rank_of(finding)
                self._ranks[subject := subject_of(matched.id, component)] = ranks
                causes.append((subject, matched, component))
        # The order of equals must not depend on other domains, or each controller would choose other items.
        causes.sort(key=lambda each: each[0], reverse=True)
        table = np.array([self._ranks[subject] for subject, _, _ in causes])
        chosen = defaultdict(list)
        for domain, code in self._codes.items() if causes else ():
            ranks = table[:, code]
            order = ranks.argsort(kind="stable")[: np.count_nonzero(ranks < _ABSENT)]
            for number in order[:MAX_ITEMS].tolist():
                chosen[number].append(domain)
            if len(rest := order[MAX_ITEMS:]):
                self.others[domain] = Others(
                    len(rest), WORST_FIRST[ranks[rest[0]] // _RANKS_PER_LEVEL]
                )
        for number, domains in chosen.items():
            _, matched, component = causes[number]
            yield from self._affected(matched, component, domains)

    def _by_component(self, matched: Matched) -> dict[str, list[Finding]]:
        found = defaultdict(list)
        for each in self._survey.findings(matched):
            counts = each.is_affected and each.suppression is None
            if counts and each.fixed_version and each.severity.level is not Level.UNIMPORTANT:
                found[each.component].append(each)
        return found

    def _affected(
        self, matched: Matched, component: str, domains: Iterable[str]
    ) -> Iterator[Affected]:
        rows: dict[int, dict[Finding, Numbers]] = defaultdict(dict)
        for finding in self._by_component(matched)[component]:
            uses = finding.uses[self._domain_of_use[finding.uses].argsort()]
            codes, starts = np.unique(self._domain_of_use[uses], return_index=True)
            parts = np.split(self._survey.uses.rows[uses], starts[1:])
            for code, part in zip(codes.tolist(), parts, strict=True):
                rows[code][finding] = part
        for domain in domains:
            found = rows[self._codes[domain]]
            yield Affected(
                domain,
                matched.id,
                component,
                min(found, key=_rank_of).severity,
                np.unique(np.concatenate(list(found.values()))),
                frozenset(each.version for each in found),
                frozenset((each.package, each.fixed_version) for each in found),
            )

    def _unknown_now(self, earlier: Selection) -> list[Affected]:
        """Notes the nodes of earlier items that are not known to be fixed. Returns the items that have only those."""
        uses, matches = self._survey.uses, self._survey.matches
        lacks_sbom = (uses.documents < 0) | (uses.documents >= matches.documents)
        without_sbom = self._by_place([np.flatnonzero(lacks_sbom)])
        undecided = functools.cache(self._undecided)
        silent = functools.cache(lambda each: self._by_place([self._survey.silent_about(each)]))
        kept: dict[str, list[Affected]] = defaultdict(list)
        for each in earlier.affected:
            if (matched := matches.vulnerabilities.get(each.vulnerability)) is None:
                continue  # Its advisories are withdrawn or corrected.
            place, key = (each.domain, each.component), (each.domain, each.subject)
            unknown = [*without_sbom.get(place, ()), *undecided(matched.id).get(place, ())]
            for package in {had.package for had, _ in each.packages}:
                unknown += silent(package).get(place, ())
            rows = [uses.rows[e] for e in unknown if not self._is_suppressed(each, matched, e[0])]
            if not rows:
                continue
            had = np.append(each.rows, earlier._unknown_rows.get(key, each.rows))
            if len(left := np.intersect1d(had, np.concatenate(rows))):
                self._unknown_rows[key] = left
                if not self._is_present(*key):
                    kept[each.domain].append(each._replace(rows=left, is_known=False))
        return [each for items in kept.values() for each in items[:MAX_ITEMS]]

    def _undecided(self, vulnerability: str) -> dict[tuple[str, str], list[Numbers]]:
        matched = self._survey.matches.vulnerabilities[vulnerability]
        verdicts = {id_: e for id_, e in matched.verdicts.items() if e.status is Status.UNKNOWN}
        findings = self._survey.findings(matched._replace(verdicts=verdicts))
        return self._by_place(each.uses for each in findings if each.suppression is None)

    def _by_place(self, selections: Iterable[Numbers]) -> dict[tuple[str, str], list[Numbers]]:
        """Groups uses by domain and component. Those in one array have the same place."""
        uses, found = self._survey.uses, defaultdict(list)
        for selected in selections:
            ordered = selected[uses.place_codes[selected].argsort()]
            codes, starts = np.unique(uses.place_codes[ordered], return_index=True)
            for code, part in zip(codes.tolist(), np.split(ordered, starts)[1:], strict=True):
                found[uses.places[code].domain, uses.places[code].component].append(part)
        return found

    def _is_suppressed(self, affected: Affected, matched: Matched, use: int) -> bool:
        """Tells whether the packages of an item would be suppressed in a use."""
        uses, suppressions = self._survey.uses, self._survey.suppressions
        product = uses.places[uses.place_codes[use]].product
        return all(
            suppressions.of(affected.domain, matched.ids, package, product) is not None
            for package, _ in affected.packages
        )


def _rank_of(finding: Finding) -> int:
    """Sorts the worst first. Within a level, components come before hosts, because a rollout can fix them."""
    level, score = finding.severity
    within_level = (0 if finding.component else _RANKS_PER_LEVEL // 2) + 100 - round(score * 10)
    return WORST_FIRST.index(level) * _RANKS_PER_LEVEL + within_level
