"""kubectl-style label selectors, such as `site=harbour,tier in (edge,core),!retired`."""

import re
from collections.abc import Mapping
from typing import NamedTuple

from souverix.client.errors import BadInput

# Excludes `*`, quotes and `\`, which are special characters in filters.
_WORD = r"""[^\s,()=!<>*"'\\]"""
_REQUIREMENT = rf"""\s*(?: !\s*(?P<absent>{_WORD}+)
              | (?P<key>{_WORD}+) (?: \s*(?P<sign>==?|!=) \s*(?P<value>{_WORD}*)
                                    | \s+(?P<set>in|notin) \s*\((?P<values>\s*{_WORD}+\s*(?:,\s*{_WORD}+\s*)*)\) )?
        )\s*(?:,(?=.)|\Z)"""


class Requirement(NamedTuple):
    """A condition for one label."""

    key: str
    #: The accepted label values. If empty, the label only has to exist.
    values: tuple[str, ...]
    negated: bool

    def matches(self, labels: Mapping[str, str]) -> bool:
        """Returns whether the labels meet the condition."""
        has_match = self.key in labels and (not self.values or labels[self.key] in self.values)
        return has_match != self.negated

    def as_filter(self) -> str:
        """Converts the requirement to a node filter."""
        comparisons = [f'labels."{self.key}" = "{value}"' for value in self.values]
        expression = " OR ".join(comparisons) or f'labels:"{self.key}"'
        return f"{'NOT ' if self.negated else ''}({expression})"


class Selector(NamedTuple):
    """A set of label requirements, all of which must match."""

    requirements: tuple[Requirement, ...]

    def matches(self, labels: Mapping[str, str]) -> bool:
        """Returns whether the labels meet all conditions."""
        return all(requirement.matches(labels) for requirement in self.requirements)

    def as_filter(self) -> str:
        """Converts the selector to a node filter for server-side evaluation."""
        return " AND ".join(requirement.as_filter() for requirement in self.requirements)


def parse_selector(text: str) -> Selector:
    """Parses a selector. Raises `BadInput` if it is invalid, or empty (which would select everything)."""
    requirements: list[Requirement] = []
    position = 0
    while position < len(text) or not requirements:
        match = re.compile(_REQUIREMENT, re.VERBOSE).match(text, position)
        if match is None:
            raise BadInput(
                f"invalid label selector {text!r}: syntax error at {text[position:]!r}",
                "use KEY=VALUE, KEY!=VALUE, 'KEY in (A,B)', 'KEY notin (A,B)', KEY or '!KEY', separated by commas",
            )
        value_list = match["value"] if match["sign"] else match["values"]
        values = () if value_list is None else tuple(value.strip() for value in value_list.split(","))
        negated = bool(match["absent"]) or match["sign"] == "!=" or match["set"] == "notin"
        requirements.append(Requirement(match["absent"] or match["key"], values, negated))
        position = match.end()
    return Selector(tuple(requirements))
