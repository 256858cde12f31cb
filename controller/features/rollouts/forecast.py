"""Warns of what a rollout would do to its nodes. It begins the attempts of some nodes on trial, and writes nothing.

One node stands for all whose columns are equal. So the time does not grow with the fleet.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from functools import cache
from typing import Final

import numpy as np
from google.protobuf.struct_pb2 import Struct

from controller.features.rollouts.nodes import Rows
from controller.features.rollouts.vulnerabilities import release_changes
from controller.fleet.facts import Facts, state_of
from controller.fleet.layers.documents import Keys, changes, value_at
from controller.fleet.rollout.attempts import State
from controller.fleet.rollout.demands import Declaration
from controller.fleet.rollout.laying import Laying
from controller.fleet.rollout.release_review import ReleaseChange
from controller.fleet.rollout.undoing import why_no_way_back
from controller.fleet.rollout.wanted import Report, report_of
from controller.fleet.supply.admission_policy import AdmissionPolicy
from controller.fleet.twin.configuration_drift import spell_path
from controller.fleet.twin.drift_waivers import CONFIGURATION_FIELD
from controller.fleet.twin.effective import EffectiveState, GovernedField, effective_state
from controller.readmodel.filter import reads_inventory
from controller.readmodel.snapshot import Snapshot
from federation.state.data_policy import OBSERVATIONS, restricting_domain
from souverix.formatting import counted
from souverix.internal.v1 import facts_pb2

#: Most nodes that are read. Each takes up to a millisecond, and calls are not answered meanwhile.
MAX_SAMPLES: Final = 48

#: Most warnings, and most keys or versions in one. People do not read more.
MAX_WARNINGS: Final = 20
MAX_NAMED: Final = 8

#: Nodes count as equal if these columns are, and "installed" and "inputs".
_COMPARED: Final = (
    "domain_inputs", "release", "main_component", "attempts", "declared",
    "effective_version", "governing_policy",
)  # fmt: skip

#: An odd number whose bits are well mixed, and the low bits of a group's number that are a hash.
_MIXER: Final = np.uint64(0x9E3779B97F4A7C15)
_HASH_BITS: Final = 40


class Forecast:
    """The warnings of one plan. `sees` tells whether the caller may read a domain."""

    def __init__(
        self, facts: Facts, rollout: Declaration, now_ms: int, sees: Callable[[str], bool]
    ) -> None:
        self._facts, self._rollout, self._sees = facts, rollout, sees
        self._supply_policy = AdmissionPolicy(facts, 0)
        self._laying = cache(lambda domain: Laying(facts, domain, rollout, now_ms))
        #: The updates that `warnings` has found, with their numbers of nodes.
        self.changes: Counter[ReleaseChange] = Counter()

    def warnings(self, snapshot: Snapshot, rows: Rows) -> list[str]:
        """Returns what may not work as expected, for people. `rows` are the nodes that are still to get the target."""
        if self._rollout.spec.HasField("action"):
            return self._of_filters()
        numbers: Counter[str] = Counter()
        examples: dict[str, str] = {}
        unexamined, columns = len(rows), snapshot.columns
        for row, number in _samples(snapshot, rows):
            node = columns.ids.id_of(row)
            domain = columns.values["domain"].values[columns.column("domain")[row]]
            if (record := self._laying(domain).begin(f"nodes/{node}", 0)) is not None:
                unexamined -= number
                report, wanted = (
                    report_of(self._facts, domain, f"nodes/{node}"),
                    record.attempts[-1].wanted,
                )
                for change in release_changes(self._supply_policy, domain, report, wanted):
                    self.changes[change] += number
                for text in dict.fromkeys(self._of_node(domain, f"nodes/{node}", record)):
                    numbers[text] += number
                    examples.setdefault(text, node)
        warnings = [
            f"{'at least ' * bool(unexamined)}{counted(number, 'node')}, such as {examples[text]}: {text}"
            if number > 1 or unexamined
            else f"node {examples[text]}: {text}"
            for text, number in numbers.most_common(MAX_WARNINGS)
        ]
        if len(numbers) > MAX_WARNINGS:
            warnings.append(f"{counted(len(numbers) - MAX_WARNINGS, 'more warning')} left out")
        if unexamined:
            warnings.append(
                f"{unexamined} of {counted(len(rows), 'node')} not examined: a plan reads at most {MAX_SAMPLES} "
                "that differ, and none that another rollout is updating"
            )
        return self._of_filters() + warnings

    def _of_filters(self) -> list[str]:
        state, spec, owner = state_of(self._facts), self._rollout.spec, self._rollout.owner
        texts = (spec.node_filter, spec.condition, *(wave.node_filter for wave in spec.waves))
        domains = state.authority.subtree_of(owner) if any(map(reads_inventory, texts)) else []
        keepers = {restricting_domain(state, OBSERVATIONS, each, owner) for each in domains} - {""}
        warning = (
            f"a filter on firmware, reported_model or reported_serial matches no node in {_listed(sorted(keepers))}, "
            "where a data policy keeps these values; start a rollout there"
        )
        return [warning] if keepers else []

    def _of_node(self, domain: str, subject: str, record: facts_pb2.NodeAttempts) -> Iterator[str]:
        """Yields the warnings for a node whose last attempt is the one on trial."""
        attempt, facts = record.attempts[-1], self._facts
        if attempt.state != State.UPDATING.value:
            outcome = "cannot go back" if self._rollout.spec.undoes else "will not be updated"
            yield f"{outcome}: {attempt.reason}"
            return
        report = report_of(facts, domain, subject)
        applications = [each.name for each in report.actual.components if each.is_application]
        for part in attempt.wanted:
            if applications and not part.name and report.component("") is None:
                yield (
                    f"it has no main component, and what names no component does not reach {_listed(applications)}; "
                    "use --target-component, --secret NAME:KEY, or target.components in a file"
                )
            running, config_hash = report.release(part.name)
            if part.version not in ("", running):
                yield from self._of_version(domain, report, part)
            if part.config_hash not in ("", config_hash):
                old, new = (
                    effective_state(facts, domain, subject, None, self._supply_policy, attempts)
                    for attempts in (None, record.attempts)
                )
                yield from _of_values(subject, report, part.name, old, new)

    def _of_version(
        self, domain: str, report: Report, part: facts_pb2.WantedComponent
    ) -> Iterator[str]:
        supply_policy, owner = self._supply_policy, self._rollout.owner
        component, running = part.name or report.own_component, report.release(part.name)[0]
        of = f" of {component}" if component else ""
        is_pinned = (reported := report.component(part.name)) and reported.verification.pinned
        if supply_policy.artifact(owner, part.version, component) is None:
            if not self._rollout.spec.undoes:
                yield (
                    f"version {part.version}{of} has no artifact, so the updater must find it by its name; "
                    f"{self._versions_of(component)}"
                )
            elif is_pinned:
                yield f"cannot go back: version {part.version}{of} has no artifact, and the node has pinned signers"
            else:
                yield f"version {part.version}{of} has no artifact, so the updater must still have it, or find it"
        if reason := why_no_way_back(supply_policy, domain, [(component, part.version)]):
            yield reason
        elif not running:
            # An application that the rollout adds goes back by its removal.
            if not part.updater or (reported and not reported.is_application):
                yield f"no way back: no version{of} is reported"
        elif self._rollout.spec.undoes:
            return
        elif not supply_policy.admits(domain, running, component):
            yield f"no undo: version {running}{of} has no verified artifact, and the gate is ENFORCE"
        elif is_pinned and supply_policy.artifact(owner, running, component) is None:
            yield f"no undo: version {running}{of} has no artifact, and the node has pinned signers"

    def _versions_of(self, component: str) -> str:
        """Names the newest artifacts of a component that the rollout could have meant."""
        index = self._supply_policy.index
        artifacts = [
            each
            for domain in filter(self._sees, index.path(self._rollout.owner))
            for each in index.all_artifacts(domain)
            if each.exists and component in ("", each.claim.component)
        ]
        artifacts.sort(key=lambda each: each.write.stamp, reverse=True)
        versions = [
            each.claim.version if component else f"{each.claim.component}-{each.claim.version}"
            for each in artifacts
        ]
        return f"artifacts exist for {_listed(versions)}" if versions else "see `get artifacts`"


def _of_values(
    subject: str, report: Report, component: str, old: EffectiveState, new: EffectiveState
) -> Iterator[str]:
    """Yields which keys a component loses, and which of the node's own it has with other values. It shows no value."""
    field = GovernedField(CONFIGURATION_FIELD, component)
    of = f" of {component}" if component else ""
    if field in old.steps:
        had = field.holder_in(old.desired).configuration
    elif component in ("", report.own_component) and report.actual.HasField("configuration"):
        had = report.actual.configuration
    else:
        if report.release(component)[1]:
            yield f"the configuration{of} will be replaced as a whole, and no undo restores it: it is not reported"
        return
    has = field.holder_in(new.desired).configuration
    changed = sorted(keys for keys in changes(has, had) if _has_value(had, keys))
    if removed := [keys for keys in changed if not _has_value(has, keys)]:
        origin = "" if field in old.steps else ", because nothing declares them"
        yield f"values{of} will be removed{origin}: {_listed(map(spell_path, removed))}"
    own = [step.value for step in old.steps.get(field, ()) if step.source == subject]
    if overridden := [
        keys
        for keys in changed
        if _has_value(has, keys) and any(value_at(e, keys) == value_at(had, keys) for e in own)
    ]:
        yield f"the node's own values{of} will be overridden: {_listed(map(spell_path, overridden))}"


def _has_value(document: Struct, keys: Keys) -> bool:
    return not value_at(document, keys).HasField("null_value")


def _listed(names: Iterable[str]) -> str:
    distinct = list(dict.fromkeys(names))
    more = f" and {len(distinct) - MAX_NAMED} more" if len(distinct) > MAX_NAMED else ""
    return ", ".join(distinct[:MAX_NAMED]) + more


def _samples(snapshot: Snapshot, rows: Rows) -> list[tuple[int, int]]:
    """Returns at most `MAX_SAMPLES` rows, each with the number of nodes for which it stands."""
    if len(rows) <= MAX_SAMPLES:
        return [(row, 1) for row in rows.tolist()]
    # Whole columns are read several times faster than chosen rows.
    hashes = snapshot.column("inputs").view(np.uint64)[::2] * _MIXER
    for name in _COMPARED:
        hashes += snapshot.column(name).view(np.uint32)
        hashes *= _MIXER
    installed = snapshot.column("installed").astype(np.uint64)
    of_rows = (installed << _HASH_BITS | hashes >> (64 - _HASH_BITS))[rows]
    groups, sizes = np.unique(of_rows, return_counts=True)
    # Nodes with values of their own all differ. So each set of installed versions gets a sample before any gets two.
    versions = groups >> _HASH_BITS
    by_size = np.lexsort((-sizes, versions))
    places = np.arange(len(groups)) - np.searchsorted(versions, versions)
    chosen = by_size[np.lexsort((-sizes[by_size], places))[:MAX_SAMPLES]]
    return [(int(rows[np.argmax(of_rows == groups[n])]), int(sizes[n])) for n in chosen]
