"""The rules for IDs, tags, labels and versions, shared by arguments, files, forms, filters and settings.

IDs have always had their rule. Release 0.1.0 limited only the length of the other values, so stored data and peers can
contain any string. Apply those rules only to new input, and never to a stored or merged value.
"""

import re
from collections.abc import Callable
from typing import Final, NamedTuple


class ValueRule(NamedTuple):
    """The rule for one type of value."""

    noun: str
    #: Describes the valid values. In messages, it follows "must be".
    expected: str
    accepts: Callable[[str], bool]

    def find_problem(self, text: str) -> str:
        """Returns why `text` is invalid, or an empty string if it is valid."""
        return "" if self.accepts(text) else self._describe_problem(text)

    def find_pattern_problem(self, pattern: str) -> str:
        """Returns why a pattern with `*` wildcards matches no valid value, or an empty string if it can match."""
        can_match = any(self.accepts(pattern.replace("*", filler)) for filler in ("", "0"))
        return "" if can_match else self._describe_problem(pattern)

    def _describe_problem(self, text: str) -> str:
        return f"{text[:80]!r} is not a valid {self.noun}: must be {self.expected}"


#: Node, domain, policy and controller IDs are DNS labels, so that they can be used in host names and SPIFFE paths.
ID_PATTERN: Final = "[a-z0-9](?:[a-z0-9-]{0,61}[a-z0-9])?"

_ID: Final = re.compile(ID_PATTERN)


def is_valid_id(text: str) -> bool:
    """Returns whether `text` is a valid node, domain, policy or controller ID."""
    return _ID.fullmatch(text) is not None


def _is_single_value(text: str) -> bool:
    """Returns whether `text` is what it appears to be: no list, no pattern, and with no invisible characters."""
    return text.isprintable() and text == text.strip() != "" and "," not in text and "*" not in text


def _is_label_value(text: str) -> bool:
    # "a=1,b=2" gives the value "1,b=2". Values such as "Oslo, Norway" and "CN=gw1,O=Example" are no such mistake.
    start, equals, _ = text.partition("=")
    return text == text.strip() and "\0" not in text and not (equals and "," in start)


ID: Final = ValueRule("ID", "1 to 63 lowercase letters, digits or '-', not starting or ending with '-'", is_valid_id)


def describe_invalid_name(name: str, *forms: str) -> str:
    """Returns the message that rejects a resource name. `forms` are the valid patterns, such as "nodes/{id}"."""
    alternatives = " or ".join(f'"{form}"' for form in forms)
    return f"{name[:160]!r} is not of the form {alternatives}, where an ID is {ID.expected}"


TAG: Final = ValueRule(
    "tag", "one or more printable characters other than ',' and '*', with no space at either end", _is_single_value
)

LABEL_KEY: Final = ValueRule(
    "label key",
    "one or more printable characters other than ',', '*' and '=', with no space at either end",
    lambda text: _is_single_value(text) and "=" not in text,
)

LABEL_VALUE: Final = ValueRule(
    "label value",
    "a single value that is not followed by ',KEY=', with no NUL, and no whitespace at either end",
    _is_label_value,
)

#: A version need not have an order (see `souverix.version_order`), so a Git hash is valid.
VERSION: Final = ValueRule(
    "version",
    "an exact version of printable characters other than ',' and '*', with no space at either end, "
    "and not starting with '<', '>', '=', '^' or '~'",
    lambda text: _is_single_value(text) and text[0] not in "<>=^~",
)
