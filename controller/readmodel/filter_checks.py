"""Rejects filters with a value that cannot match, such as `id != nodes/n1`, which would exclude nothing.

The check is separate from compilation, because it applies only to new input. A stored filter must select the same
nodes on every controller, including those of release 0.1.0, which accept any value. For the same reason, `nodes/n1`
is rejected instead of being read as `n1`.
"""

import re
from typing import Final

from controller.readmodel.column_types import FieldType
from controller.readmodel.fields import BY_NAME, resolve_field
from controller.readmodel.filter_syntax import ORDERINGS, Comparison, filter_error, iter_comparisons, parse_filter
from souverix.typed_values import ID, ID_PATTERN, LABEL_KEY, LABEL_VALUE, TAG, VERSION, ValueRule

#: The paths of the fields whose values are IDs. Some are empty if they are unset, and can be compared with "".
_OPTIONAL_ID_FIELDS: Final = {BY_NAME[name].path for name in ("policy", "relay")}
_ID_FIELDS: Final = {BY_NAME[name].path for name in ("id", "domain", "policies")} | _OPTIONAL_ID_FIELDS

_POLICY_NAME: Final = ValueRule(
    "policy name",
    'of the form "domains/{id}/policies/{id}"',
    lambda text: bool(re.fullmatch(f"domains/{ID_PATTERN}/policies/{ID_PATTERN}", text)),
)

_STRING_TYPES: Final = (FieldType.TEXT, FieldType.HASHED, FieldType.TAGS, FieldType.LABELS)


def check_filter_values(text: str) -> None:
    """Raises `InvalidWrite` if a filter is malformed, or compares a field with a value that breaks its rule."""
    for comparison in iter_comparisons(parse_filter(text)):
        if problem := _find_problem(comparison):
            hint = "; to match one of several values, repeat the field with OR" if "," in comparison.value else ""
            raise filter_error(comparison.value_position, problem + hint)


def _find_problem(comparison: Comparison) -> str:
    resolved_field, value = resolve_field(comparison.path), comparison.value
    # Compilation reports unknown fields and missing operators. The bound of a range can be any string.
    if resolved_field is None or not comparison.operator or comparison.operator in ORDERINGS:
        return ""
    field, label_key = resolved_field
    if field.path in _ID_FIELDS:
        return "" if not value and field.path in _OPTIONAL_ID_FIELDS else ID.find_pattern_problem(value)
    rule = None
    if field is BY_NAME["tags"]:
        rule = TAG
    elif field.type is FieldType.LABELS:
        rule = LABEL_VALUE if label_key else LABEL_KEY
    elif field.type is FieldType.VERSION:
        rule = VERSION
    elif field is BY_NAME["policy_names"] and "*" not in value:
        rule = _POLICY_NAME
    # Quotes select stored and reported values that break a rule. No tag or label key has ever been empty, though.
    if comparison.quoted and (value or rule not in (TAG, LABEL_KEY)):
        return ""
    if rule and (problem := rule.find_pattern_problem(value)):
        return problem
    if field.type in _STRING_TYPES and "," in value:
        return f"{value[:80]!r} looks like a list; quote a value that contains a comma"
    return ""
