"""The limits of domain specs."""

from collections.abc import Sequence

from google.protobuf.duration_pb2 import Duration

from federation.errors import InvalidField
from federation.limits.nodes import check_constraints
from federation.limits.values import (
    MAX_WORD_BYTES,
    ApplyRule,
    check_id,
    check_labels,
    check_size,
    check_tags,
    check_text,
    enforce,
)
from souverix.v1 import domain_pb2

#: Maximum grace period in a quarantine rule.
MAX_QUARANTINE_AFTER_S = 30 * 24 * 3600

#: Maximum number of change freezes per domain. A domain needs a few per year, and past freezes can be removed.
MAX_FREEZES = 64

#: Maximum number of `child_limits` entries per domain. Matches a controller's limit on sync sessions.
MAX_CHILD_LIMITS = 1000


def check_domain_limits(spec: domain_pb2.DomainSpec, *, apply: ApplyRule = enforce) -> None:
    """Validates a domain spec. Raises `InvalidWrite` for the first invalid field."""
    apply((), check_size, spec, "spec")
    apply(("display_name",), check_text, spec.display_name, "spec.display_name")
    apply(("tags",), check_tags, spec.tags, "spec")
    apply(("labels",), check_labels, spec.labels, "spec")
    for name in ("drift_after", "failed_after"):
        if spec.quarantine.HasField(name):
            duration = getattr(spec.quarantine, name)
            apply(("quarantine", name), _check_quarantine_after, duration, f"spec.quarantine.{name}")
    apply(("constraints",), check_constraints, spec.constraints, "spec")
    apply(("freezes",), _check_freeze_count, spec.freezes)
    for index, freeze in enumerate(spec.freezes):
        apply(("freezes",), _check_freeze, freeze, f"spec.freezes[{index}]")
    apply(("child_limits",), _check_child_limits, spec)
    apply(("redundancy_groups",), _check_redundancy_groups, spec.redundancy_groups)


def _check_quarantine_after(duration: Duration, field: str) -> None:
    if not 0 < duration.seconds + duration.nanos / 1e9 <= MAX_QUARANTINE_AFTER_S:
        max_days = MAX_QUARANTINE_AFTER_S // 86_400
        raise InvalidField(field, f"must be positive and at most {max_days} days")


def _check_freeze_count(freezes: Sequence[domain_pb2.ChangeFreeze]) -> None:
    if len(freezes) > MAX_FREEZES:
        raise InvalidField("spec.freezes", f"has more than {MAX_FREEZES} freezes; remove past freezes")


def _check_freeze(freeze: domain_pb2.ChangeFreeze, field: str) -> None:
    check_text(freeze.reason, f"{field}.reason")
    if not freeze.reason:
        raise InvalidField(f"{field}.reason", "is required")
    if freeze.end_time.ToMilliseconds() <= freeze.start_time.ToMilliseconds():
        raise InvalidField(f"{field}.end_time", "must be after start_time")


def _check_child_limits(spec: domain_pb2.DomainSpec) -> None:
    if len(spec.child_limits) > MAX_CHILD_LIMITS:
        raise InvalidField("spec.child_limits", f"has more than {MAX_CHILD_LIMITS} limits")
    seen_domains = set()
    for index, limit in enumerate(spec.child_limits):
        field = f"spec.child_limits[{index}]"
        if limit.domain:
            check_id(limit.domain, f"{field}.domain")
        if limit.domain in seen_domains:
            raise InvalidField(f"{field}.domain", f"duplicates the limit for {limit.domain or 'every child'}")
        seen_domains.add(limit.domain)


def _check_redundancy_groups(groups: domain_pb2.RedundancyGroups) -> None:
    check_text(groups.label, "spec.redundancy_groups.label", MAX_WORD_BYTES)
    if groups.max_unavailable and not groups.label:
        raise InvalidField("spec.redundancy_groups.label", "is required if max_unavailable is set")
