"""Explains which policy or node override determines each desired state value, and why the others are overridden."""

from collections.abc import Iterator, Sequence
from typing import Final, NamedTuple

from google.protobuf.struct_pb2 import Struct

from controller.fleet.configuration_drift import format_path
from controller.fleet.desired.effective import (
    GOVERNED_FIELDS,
    Contribution,
    EffectiveState,
    GovernedField,
    PolicyAtRevision,
)
from controller.fleet.desired.sources import contributions_by_key, find_winning_contributions
from controller.fleet.documents import Keys, is_within, leaf_paths
from controller.fleet.drift_waivers import COMPONENTS_FIELD
from controller.fleet.state_view import summarize_names
from souverix.field_paths import parse_path

#: Maximum number of keys listed in a note, which must fit in one table row.
MAX_LISTED: Final = 5


class FieldCause(NamedTuple):
    """The effect of one policy or node override on one field."""

    #: Name of the node or the policy.
    source: str
    is_winner: bool
    note: str
    #: The part of the field that was asked about, as a path in the source.
    path: Keys


def sources_by_path(effective: EffectiveState) -> dict[str, str]:
    """Maps each desired state field to the resource that sets it. A configuration key gets its own entry if its source
    differs from the source of the enclosing document.
    """
    sources = dict(effective.decided_by)
    for field, contributions in effective.contributions.items():
        for keys, contribution in contributions_by_key(contributions).items() if len(contributions) > 1 else ():
            if contribution.source != contributions[-1].source:
                sources[f"{field}.{format_path(keys)}"] = contribution.source
    return sources


def find_causes(effective: EffectiveState, path: str) -> Iterator[FieldCause]:
    """Yields the resources that declare each field: the winners first, then the others in descending precedence.

    `path` selects part of the desired state, down to a single configuration key. If it does not refer to a field that
    policies govern, all fields are explained. Raises `ValueError` if the path is malformed.
    """
    is_governed = path.partition(".")[0] in (*GOVERNED_FIELDS, COMPONENTS_FIELD)
    requested_path = parse_path(path) if is_governed else ()
    for field in sorted(
        effective.contributions, key=lambda governed: (governed.component, GOVERNED_FIELDS.index(governed.name))
    ):
        field_path = parse_path(str(field))
        if _paths_overlap(requested_path, field_path):
            yield from _find_field_causes(effective, field, requested_path[len(field_path) :])


def _find_field_causes(effective: EffectiveState, field: GovernedField, keys: Keys) -> Iterator[FieldCause]:
    """Yields the resources that determine one field's value, followed by the resources that they override."""
    contributions, source_path = effective.contributions[field], (*parse_path(str(field)), *keys)
    winners = find_winning_contributions(contributions, keys)
    keys_by_source: dict[str, list[str]] = {}
    for path, contribution in sorted(winners.items()):
        keys_by_source.setdefault(contribution.source, []).append(format_path(path))
    reasons: dict[str, tuple[str, str]] = {}
    for index, contribution in reversed(list(enumerate(contributions))):
        if contribution.source not in (*keys_by_source, *reasons) and (
            winner := _find_override(contribution, contributions[index + 1 :], keys)
        ):
            reasons[contribution.source] = (winner.source, _explain_override(effective, winner, contribution))
    for source in dict.fromkeys(contribution.source for contribution in reversed(contributions)):
        if source not in keys_by_source:
            continue
        win_reasons = (f"wins because {reason}" for winner, reason in reasons.values() if winner == source)
        if len(keys_by_source) > 1:
            note = f"sets {summarize_names(keys_by_source[source], MAX_LISTED)}"
        else:
            note = next(win_reasons, "not set anywhere else")
        yield FieldCause(source, True, f"{field}: {note}", source_path)
    for source, (winner_name, reason) in reasons.items():
        note = f"{field}: overridden by {winner_name}, which wins because {reason}"
        yield FieldCause(source, False, note, source_path)


def _find_override(
    contribution: Contribution, higher_precedence: Sequence[Contribution], keys: Keys
) -> Contribution | None:
    """Returns the highest-precedence contribution that overrides `contribution` under `keys`, or None."""
    paths = list(leaf_paths(contribution.value)) if isinstance(contribution.value, Struct) else [()]
    paths = [max(path, keys, key=len) for path in paths if _paths_overlap(path, keys)]
    if not (paths or keys):
        paths = [()]
    # Use sets, because both documents can have thousands of keys.
    leaves, prefixes = set(paths), {path[:length] for path in paths for length in range(len(path) + 1)}
    other_contribution: Contribution
    for other_contribution in reversed(higher_precedence):
        if other_contribution.source != contribution.source and any(
            path in prefixes or any(path[:length] in leaves for length in range(len(path)))
            for path in other_contribution.get_key_paths()
        ):
            return other_contribution
    return None


def _explain_override(effective: EffectiveState, winner: Contribution, loser: Contribution) -> str:
    """Explains why `winner` takes precedence over `loser`."""
    policies = {candidate.name: candidate for candidate in effective.policies}
    policy, other_policy = policies.get(winner.source), policies.get(loser.source)
    if policy is not None and policy.spec.enforced:
        reason = _explain_precedence(policy, other_policy) if other_policy is not None else "it is enforced"
    elif policy is not None and other_policy is not None:
        reason = _explain_precedence(policy, other_policy)
    else:
        reason = "it is more specific"
    replaces_document = isinstance(winner.value, Struct) and not winner.is_patch
    return f"{reason}; it replaces the whole document" if replaces_document else reason


def _paths_overlap(first: Keys, second: Keys) -> bool:
    return is_within(first, second) or is_within(second, first)


def _explain_precedence(winner: PolicyAtRevision, loser: PolicyAtRevision) -> str:
    """Explains why `winner` takes precedence over `loser`, when both policies set the same field of a node."""
    if winner.spec.enforced and not (loser.spec.enforced and winner.domain == loser.domain):
        return "it is enforced"
    if winner.domain != loser.domain:
        return "it is more specific"
    if winner.spec.priority != loser.spec.priority:
        return f"it has a higher priority ({winner.spec.priority} > {loser.spec.priority})"
    return "it has the same priority and its name sorts later"
