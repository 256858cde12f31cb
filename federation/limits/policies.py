"""The limits of policy specs."""

import math
import re
from collections.abc import Sequence

from federation.errors import InvalidWrite
from federation.limits.nodes import check_components, check_constraints
from federation.limits.strategies import check_strategy_limits
from federation.limits.values import (
    MAX_WORD_BYTES,
    ApplyRule,
    check_labels,
    check_size,
    check_tags,
    check_text,
    enforce,
)
from souverix.v1 import drift_pb2, policy_pb2

#: Maximum number of limits per policy. Matches the number of values that a component can report.
MAX_VALUE_LIMITS = 64

_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9_-]*(\.[A-Za-z0-9_-]+)+")

#: The limit fields for numbers, strings and dates, respectively.
_KINDS = (("min", "max"), ("allowed",), ("min_time_left", "max_age"))


def check_policy_limits(spec: policy_pb2.PolicySpec, *, apply: ApplyRule = enforce) -> None:
    """Validates a policy spec. Raises `InvalidWrite` for the first invalid field."""
    apply((), check_size, spec, "spec")
    apply(("display_name",), check_text, spec.display_name, "spec.display_name")
    apply(("version",), check_text, spec.version, "spec.version", MAX_WORD_BYTES)
    apply(("tags",), check_tags, spec.tags, "spec")
    apply(("labels",), check_labels, spec.labels, "spec")
    apply(("constraints",), check_constraints, spec.constraints, "spec")
    check_components(spec.components, "spec.components", apply)
    apply(("drift_rules", "severities"), _check_severities, spec.drift_rules)
    apply(("value_limits",), check_value_limits, spec.value_limits)
    apply(("strategy",), check_strategy_limits, spec.strategy, "spec.strategy")


def _check_severities(rules: drift_pb2.DriftRules) -> None:
    valid_severities = drift_pb2.DriftSeverity.values()
    for field, severity in rules.severities.items():
        if severity == drift_pb2.DRIFT_SEVERITY_UNSPECIFIED or severity not in valid_severities:
            raise InvalidWrite(
                f"spec.drift_rules.severities[{field[:80]}] is not a valid severity; omit the entry to use the default",
                field="spec.drift_rules.severities",
            )


def check_value_limits(limits: Sequence[policy_pb2.ValueLimit]) -> None:
    """Validates a policy's value limits. Raises `InvalidWrite` for the first invalid limit."""
    if len(limits) > MAX_VALUE_LIMITS:
        raise InvalidWrite(f"spec.value_limits has more than {MAX_VALUE_LIMITS} limits", field="spec.value_limits")
    seen_names = set()
    for index, limit in enumerate(limits):
        problem = "is set twice" if limit.value in seen_names else _find_limit_error(limit)
        if problem:
            field = f"spec.value_limits[{index}]"
            raise InvalidWrite(f"{field}: the limit for {limit.value[:80]!r} {problem}", field=field)
        seen_names.add(limit.value)


def _find_limit_error(limit: policy_pb2.ValueLimit) -> str:
    """Returns why a limit is invalid, or an empty string if it is valid."""
    if not _NAME.fullmatch(limit.value):
        return "has an invalid value name; expected COMPONENT.VALUE, such as interconnect.certificate_end"
    set_fields = {field.name for field, _ in limit.ListFields()}
    kinds = [fields for fields in _KINDS if set_fields & set(fields)]
    if len(kinds) != 1:
        return (
            "must be exactly one of these kinds: number (min, max), string (allowed) or date (min_time_left, max_age)"
        )
    if set_fields >= {"min", "max"} and limit.min > limit.max:
        return "has min greater than max"
    if math.isnan(limit.min) or math.isnan(limit.max):
        return "is not a number"
    if limit.min_time_left.seconds < 0 or limit.max_age.seconds < 0:
        return "has a negative duration"
    return ""
