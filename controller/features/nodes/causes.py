"""Says for people why each declaration decides a value of a node's desired state, or why it does not."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Final, NamedTuple

from google.protobuf.struct_pb2 import Struct

from controller.fleet.configuration_drift import format_path, parse_path
from controller.fleet.desired.effective import (
    GOVERNED_FIELDS,
    Contribution,
    EffectiveState,
    GovernedField,
    PolicyAtRevision,
)
from controller.fleet.desired.sources import contributions_by_key, winning_contributions
from controller.fleet.documents import Keys, is_within, leaf_paths
from controller.fleet.drift_waivers import COMPONENTS_FIELD
from controller.fleet.facts import summarize_names

#: Most keys that one note names. It is one line of a table.
MAX_NAMED: Final = 5


class Cause(NamedTuple):
    """What one resource does to one field."""

    #: Name of the node or the policy.
    source: str
    decides: bool
    note: str


def sources_by_path(effective: EffectiveState) -> dict[str, str]:
    """Returns `decided_by`, and the path of each key that another resource decides than its configuration's."""
    sources = dict(effective.decided_by)
    for field, contributions in effective.contributions.items():
        for keys, contribution in (
            contributions_by_key(contributions).items() if len(contributions) > 1 else ()
        ):
            if contribution.source != contributions[-1].source:
                sources[f"{field}.{format_path(keys)}"] = contribution.source
    return sources


def causes_of(effective: EffectiveState, path: str) -> Iterator[Cause]:
    """Yields for each field the resources that declare it: those that decide, then the others, the strongest first.

    `path` is in a desired state, down to a key of a configuration. If it is about no governed field, all are meant.
    Raises `ValueError` if it cannot be read.
    """
    is_governed = path.partition(".")[0] in (*GOVERNED_FIELDS, COMPONENTS_FIELD)
    asked = parse_path(path) if is_governed else ()
    fields = {*effective.contributions, *(field for _, field in effective.held_back)}
    for field in sorted(fields, key=lambda e: (e.component, GOVERNED_FIELDS.index(e.name))):
        place = parse_path(str(field))
        if not _overlap(asked, place):
            continue
        if field in effective.contributions:
            yield from _causes(effective, field, asked[len(place) :])
        for (source, held), version in effective.held_back.items():
            if held == field:
                yield Cause(source, False, f"{field}: no verified artifact stands for {version}")


def _causes(effective: EffectiveState, field: GovernedField, keys: Keys) -> Iterator[Cause]:
    contributions = effective.contributions[field]
    decided = winning_contributions(contributions, keys)
    keys_of: dict[str, list[str]] = {}
    for path, contribution in sorted(decided.items()):
        keys_of.setdefault(contribution.source, []).append(format_path(path))
    reasons: dict[str, tuple[str, str]] = {}
    for number, contribution in reversed(list(enumerate(contributions))):
        if contribution.source not in (*keys_of, *reasons) and (
            winner := _overriding(contribution, contributions[number + 1 :], keys)
        ):
            reasons[contribution.source] = winner.source, _reason(effective, winner, contribution)
    for source in dict.fromkeys(contribution.source for contribution in reversed(contributions)):
        if source not in keys_of:
            continue
        won = (reason for winner, reason in reasons.values() if winner == source)
        if len(keys_of) > 1:
            note = f"it decides {summarize_names(keys_of[source], MAX_NAMED)}"
        else:
            note = next(won, "nothing else declares it")
        yield Cause(source, True, f"{field}: {note}")
    for source, (name, reason) in reasons.items():
        yield Cause(source, False, f"{field}: {name} overrides it, since {reason}")


def _overriding(
    contribution: Contribution, stronger: Sequence[Contribution], keys: Keys
) -> Contribution | None:
    """Returns the strongest contribution that overrides `contribution` under `keys`, or None."""
    own = list(leaf_paths(contribution.value)) if isinstance(contribution.value, Struct) else [()]
    own = [max(each, keys, key=len) for each in own if _overlap(each, keys)]
    if not (own or keys):
        own = [()]
    # Sets, because both documents can have thousands of keys.
    whole, around = set(own), {each[:length] for each in own for length in range(len(each) + 1)}
    other: Contribution
    for other in reversed(stronger):
        if other.source != contribution.source and any(
            each in around or any(each[:length] in whole for length in range(len(each)))
            for each in other.key_paths()
        ):
            return other
    return None


def _reason(effective: EffectiveState, winner: Contribution, other: Contribution) -> str:
    """Returns why one contribution is stronger than another."""
    policies = {each.name: each for each in effective.policies}
    policy, rival = policies.get(winner.source), policies.get(other.source)
    if policy is not None and policy.spec.enforced:
        reason = _precedence_reason(policy, rival) if rival is not None else "it is enforced"
    elif policy is not None and rival is not None:
        reason = _precedence_reason(policy, rival)
    else:
        reason = "it is nearer"
    replaces = isinstance(winner.value, Struct) and not winner.merges
    return f"{reason}; it replaces the whole document" if replaces else reason


def _overlap(one: Keys, other: Keys) -> bool:
    return is_within(one, other) or is_within(other, one)


def _precedence_reason(winner: PolicyAtRevision, other: PolicyAtRevision) -> str:
    """Returns why `winner` wins over `other`, where both policies apply to a node and set the same field."""
    if winner.spec.enforced and not (other.spec.enforced and winner.domain == other.domain):
        return "it is enforced"
    if winner.domain != other.domain:
        return "it is nearer"
    if winner.spec.priority != other.spec.priority:
        return f"its priority is higher, {winner.spec.priority} over {other.spec.priority}"
    return "its name sorts later, with the same priority"
