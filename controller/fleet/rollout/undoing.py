"""The way back: what a node had before an attempt, and whether it can return there."""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from typing import Final

from google.protobuf.struct_pb2 import NULL_VALUE, Struct

from controller.fleet.layers.attempts import Attempt
from controller.fleet.twin.documents import changes, is_within, leaves, merge, part_of, value_at
from controller.fleet.twin.sources import contributions_by_key
from controller.fleet.rollout.wanted import Report, steps_of
from controller.fleet.supply.admission_policy import AdmissionPolicy
from controller.fleet.supply.applications import reported_updater
from controller.fleet.twin.drift_waivers import CONFIGURATION_FIELD, UPDATER_FIELD, VERSION_FIELD
from controller.fleet.twin.effective import (
    EffectiveState,
    GovernedField,
    Step,
    declared_in,
)
from souverix.internal.v1 import facts_pb2
from souverix.settings.applications import REMOVALS, REMOVED
from souverix.v1 import node_pb2
from souverix.versions import read_version, version_difference

#: Versions that dpkg orders, and Semantic Versioning does not: with an epoch, a tilde, or a distribution's revision.
_PACKAGE_VERSION: Final = re.compile(r"\d+:.+|\d.*(~|\+deb\d|ubuntu\d).*")

#: Versions of firmware often have more than three numbers. dpkg orders these, too.
_LONG_VERSION: Final = re.compile(r"\d+(\.\d+){3,}")


def layer_before(
    attempt: Attempt, old: EffectiveState, new: EffectiveState, report: Report
) -> facts_pb2.Layer:
    """Returns the layer that takes a node back from an attempt. `old` and `new` are without and with the attempt.

    It has the versions that the node ran, whatever was declared. Its documents are patches, so they leave other keys.
    """
    layer = facts_pb2.Layer(restores=True)
    layer.state.configuration_mode = node_pb2.CONFIGURATION_MODE_MERGE
    if new.desired.policy != old.desired.policy:
        layer.state.policy, layer.clears_policy = old.desired.policy, not old.desired.policy
    keys = {field: step.keys() for field, step in steps_of(new, attempt)}
    # Another policy, or the end of the rollout's earlier layer, can change more than the layer names.
    for field in {*keys, *declared_in(new.desired)} - {GovernedField("constraints")}:
        had, has = _value_in(old, field), _value_in(new, field)
        if field not in keys and had == has:
            continue
        if field.name == VERSION_FIELD:
            if version := _version_before(attempt, field.component, report) or had:
                field.holder_in(layer.state).target_version = version
        elif field.name == UPDATER_FIELD:
            spec = field.holder_in(layer.state)
            updater = reported_updater(report.actual, field.component) or had or REMOVED
            spec.updater = REMOVED if updater in REMOVALS else updater  # An undo deletes no data.
            if has in REMOVALS:
                spec.target_version = report.release(field.component)[0]
        elif (
            isinstance(has, Struct)
            and (document := _document_before(field, had, report)) is not None
        ):
            named = [each for each in keys.get(field, ()) if each]
            paths = [*named, *changes(document, has), *changes(has, document)]
            patch = field.holder_in(layer.state).configuration
            patch.SetInParent()
            patch.CopyFrom(part_of(document, paths, removes=True))
    return layer


def with_earlier(before: facts_pb2.Layer, earlier: facts_pb2.Layer) -> None:
    """Changes `before`, so that it leads back behind an earlier attempt of the same rollout too."""
    if earlier.state.policy or earlier.clears_policy:
        before.state.policy, before.clears_policy = earlier.state.policy, earlier.clears_policy
    for field in declared_in(earlier.state):
        holder, source = field.holder_in(before.state), field.holder_in(earlier.state)
        if field.name != CONFIGURATION_FIELD:
            setattr(holder, field.name, getattr(source, field.name))
        else:
            holder.configuration.SetInParent()
            merge(holder.configuration, source.configuration, keeps_nulls=True)


def layer_undoing(undone: Attempt, effective: EffectiveState) -> facts_pb2.Layer:
    """Returns the layer that undoes an attempt. `effective` is the node's state without that layer."""
    layer = facts_pb2.Layer()
    layer.CopyFrom(undone.before)
    for field in declared_in(layer.state):
        if field.name == CONFIGURATION_FIELD:
            patch = field.holder_in(layer.state).configuration
            _spare_others(patch, effective.steps.get(field, ()), undone.rollout)
    return layer


def why_no_way_back(
    supply_policy: AdmissionPolicy, domain: str, releases: Iterable[tuple[str, str]]
) -> str:
    """Returns why a release has no way back, for people; empty if all have one. Each is component and version."""
    for component, version in releases:
        for artifact in supply_policy.index.artifacts(domain, version, component):
            if reason := artifact.write.body().no_way_back:
                return f"there is no way back from {artifact.claim.component} {version}: {reason}"
    return ""


def is_downgrade(running: str, wanted: str) -> bool:
    """Tells whether a version is known to be earlier than the one that runs.

    "7.2-1" may be a pre-release of 7.2, or a distribution's first revision of it. So it is not known to be earlier.
    """
    both = (running, wanted)
    if any(map(_PACKAGE_VERSION.fullmatch, both)) or all(map(_LONG_VERSION.fullmatch, both)):
        from univers.debian import Version  # Imported here, because it would slow down every start.

        try:
            return bool(Version.from_string(wanted) < Version.from_string(running))
        except ValueError:
            return False
    difference = version_difference(wanted, running)
    old, new = read_version(running), read_version(wanted)
    if not (difference and old and new) or difference.impact != "ahead_of_desired":
        return False
    return old.release != new.release or bool(old.prerelease) or not new.prerelease[:1].isdecimal()


def _spare_others(patch: Struct, steps: Sequence[Step], rollout: str) -> None:
    """Changes a patch that removes an object which a rollout has added: keys that others have put there stay."""

    def is_own(step: Step) -> bool:
        return step.attempt is not None and step.attempt.rollout == rollout

    others = [keys for keys, step in contributions_by_key(steps).items() if not is_own(step)]
    shared = {keys[:length] for keys in others for length in range(1, len(keys))}
    own = [keys for step in filter(is_own, steps) for keys in leaves(step.value)]
    for removed in shared.intersection(leaves(patch)) if own else ():
        value = value_at(patch, removed)
        if value.HasField("null_value"):
            value.struct_value.SetInParent()
            for keys in (each for each in own if is_within(each, removed) and each not in shared):
                inner, length = value, len(removed)
                while keys[:length] in shared:
                    inner, length = inner.struct_value.fields[keys[length]], length + 1
                inner.null_value = NULL_VALUE


def _value_in(effective: EffectiveState, field: GovernedField) -> str | Struct | None:
    if field not in effective.steps:
        return None
    value: str | Struct = getattr(field.holder_in(effective.desired), field.name)
    return value


def _version_before(attempt: Attempt, name: str, report: Report) -> str:
    """Returns the version that a component ran before a target. A restored log may have lost that the node got it."""
    version, component = report.release(name)[0], report.component(name)
    for update in component.updates if component else ():
        is_own = update.attempt.startswith(f"{attempt.rollout}/{attempt.target}/")
        if is_own and update.version == version:
            version = update.previous_version or version
    return version


def _document_before(field: GovernedField, declared: object, report: Report) -> Struct | None:
    """Returns the configuration that a component had. None: it had one of its own, and nodes do not report those."""
    if isinstance(declared, Struct):
        return declared
    if field.component in ("", report.own_component):
        return report.actual.configuration
    return None if report.release(field.component)[1] else Struct()
