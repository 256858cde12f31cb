"""Label selectors in the syntax of kubectl, such as `site=harbour,tier in (edge,core),!retired`."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import NamedTuple

from souverix.client.errors import BadInput

# Without `*`, quotes and `\`, which have a meaning in filters.
_WORD = r"""[^\s,()=!<>*"'\\]"""
_REQUIREMENT = rf"""\s*(?: !\s*(?P<absent>{_WORD}+)
              | (?P<key>{_WORD}+) (?: \s*(?P<sign>==?|!=) \s*(?P<value>{_WORD}*)
                                    | \s+(?P<set>in|notin) \s*\((?P<values>\s*{_WORD}+\s*(?:,\s*{_WORD}+\s*)*)\) )?
        )\s*(?:,(?=.)|\Z)"""


class Requirement(NamedTuple):
    """A condition for one label."""

    key: str
    #: The label has one of these values. Empty: it exists.
    values: tuple[str, ...]
    negated: bool

    def matches(self, labels: Mapping[str, str]) -> bool:
        """Returns whether the labels meet the condition."""
        has_match = self.key in labels and (not self.values or labels[self.key] in self.values)
        return has_match != self.negated

    def as_filter(self) -> str:
        """Returns the condition as a filter of nodes."""
        tests = [f'labels."{self.key}" = "{value}"' for value in self.values]
        test = " OR ".join(tests) or f'labels:"{self.key}"'
        return f"{'NOT ' if self.negated else ''}({test})"


class Selector(NamedTuple):
    """Conditions for labels, all of which must hold."""

    requirements: tuple[Requirement, ...]

    def matches(self, labels: Mapping[str, str]) -> bool:
        """Returns whether the labels meet all conditions."""
        return all(requirement.matches(labels) for requirement in self.requirements)

    def as_filter(self) -> str:
        """Returns the selector as a filter of nodes, which the controller evaluates."""
        return " AND ".join(requirement.as_filter() for requirement in self.requirements)


def parse_selector(text: str) -> Selector:
    """Parses a selector. Raises `BadInput` if it is invalid or empty: an empty one would select everything."""
    requirements: list[Requirement] = []
    position = 0
    while position < len(text) or not requirements:
        match = re.compile(_REQUIREMENT, re.VERBOSE).match(text, position)
        if match is None:
            raise BadInput(
                f"{text!r} is not a label selector: the error is in {text[position:]!r}",
                "write KEY=VALUE, KEY!=VALUE, 'KEY in (A,B)', 'KEY notin (A,B)', KEY or '!KEY', joined by commas",
            )
        listed = match["value"] if match["sign"] else match["values"]
        values = () if listed is None else tuple(value.strip() for value in listed.split(","))
        negated = bool(match["absent"]) or match["sign"] == "!=" or match["set"] == "notin"
        requirements.append(Requirement(match["absent"] or match["key"], values, negated))
        position = match.end()
    return Selector(tuple(requirements))
