"""The accepted measurements of a node, and how updates change them.

Before a controller sends a node another version or configuration, it notes the update in the node's baseline, with the
measurements that follow from it. Until the node reports the update as installed, it may have the earlier or the new
values. Then it must have the new ones, and earlier updates may change nothing any more. Each component of the node has
its own updates.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Final

from controller.fleet.attestation.statement import Measurements, digest_text
from controller.fleet.facts import timestamp
from souverix.trust.agent_proofs import NOT_INSPECTED, extended
from souverix.v1 import attestation_pb2, node_pb2

#: The register of the files that the operator named. Updates change it file by file.
FILES: Final = "files"

#: The register of the configurations. Updates change it component by component.
CONFIGURATION: Final = "configuration"

#: Most files whose digests are kept. Agents measure no more.
MAX_FILES: Final = 64

#: Most updates that are kept. More are only sent if the desired state changes faster than the node can follow.
MAX_UPDATES: Final = 4

Update = attestation_pb2.PlannedUpdate


@dataclass(frozen=True, slots=True)
class Baseline:
    """The measurements and the key that were accepted for a node; empty: none yet."""

    registers: Mapping[str, str] = field(default_factory=dict)
    public_key: bytes = b""
    #: The digests in the register "files" by path, in its order. Empty: not known.
    files: Mapping[str, str] = field(default_factory=dict)
    #: The updates that the node was sent, for each component oldest first. At most its first one is installed and
    #: accepted.
    updates: tuple[Update, ...] = ()
    #: For each component, the version before the last update of its version, with the measurements that this has
    #: changed.
    previous: tuple[Update, ...] = ()
    #: Time of the last accepted step back of the TPM's counters. 0: none.
    step_back_ms: int = 0
    #: Identifies the last accepted boot log, with its PCRs. Empty: none.
    boot_digest: bytes = b""
    #: The digests in the register "configuration", by component. Valid only if `knows_configurations`.
    configurations: Mapping[str, str] = field(default_factory=dict)

    @property
    def knows_configurations(self) -> bool:
        """Whether `configurations` yields the accepted register value. An operator accepts only the value."""
        return self.registers.get(CONFIGURATION) == configuration_value(self.configurations)

    @property
    def open_updates(self) -> list[Update]:
        """The updates that may still change something."""
        return [update for update in self.updates if not update.HasField("accept_time")]

    def updates_of(self, component: str) -> list[Update]:
        """Returns the updates of a component, oldest first."""
        return [update for update in self.updates if update.component == component]

    def previous_of(self, component: str) -> Update:
        """Returns the version that a component had before, with its measurements; empty if this is not known."""
        return next((each for each in self.previous if each.component == component), Update())


def configuration_value(config_hashes: Mapping[str, str]) -> str:
    """Returns the value of the register "configuration" for these configuration hashes, by component."""
    return _value_of(digest for _, digest in sorted(config_hashes.items()))


def uninspected_components(measurements: Measurements) -> set[str]:
    """Returns the components whose configuration the agent could not measure."""
    marker = digest_text(NOT_INSPECTED)
    return {name for name, digest in measurements.parts_of(CONFIGURATION) if digest == marker}


def with_planned(baseline: Baseline, update: Update) -> Baseline:
    """Returns the baseline with an update that will be sent to the node; unchanged if the update is not new."""
    updates = baseline.updates_of(update.component)
    previous = baseline.previous_of(update.component)
    if not any(_target_of(update)):
        return baseline
    if update.version and update.version == previous.version:
        update = _completed(update, previous.measurements)
    last = updates[-1] if updates else Update()
    if _target_of(last) == _target_of(update):
        # The artifact may state the measurements only after the update was sent.
        if last.HasField("accept_time") or last.measurements == update.measurements:
            return baseline
        updates = updates[:-1]
    elif not updates and not update.HasField("measurements"):
        return baseline
    others = (each for each in baseline.updates if each.component != update.component)
    return replace(baseline, updates=(*others, *[*updates, update][-MAX_UPDATES:]))


def with_installed(baseline: Baseline, reported: node_pb2.ActualState, now_ms: int) -> Baseline:
    """Returns the baseline after the updates that the node reports as installed; unchanged if all of them were accepted
    before.
    """
    if any(each.updates and each.updates[0].state in _CHANGING for each in reported.components):
        return baseline
    for component in dict.fromkeys(update.component for update in baseline.updates):
        baseline = _with_installed_of(component, baseline, reported, now_ms)
    return baseline


def _with_installed_of(
    component: str, baseline: Baseline, reported: node_pb2.ActualState, now_ms: int
) -> Baseline:
    sent = baseline.updates_of(component)
    installed_indexes = [index for index, each in enumerate(sent) if _is_installed(each, reported)]
    if not installed_indexes or sent[installed_indexes[-1]].HasField("accept_time"):
        return baseline
    registers, files = dict(baseline.registers), dict(baseline.files)
    # More than one, if the version and the configuration were sent separately.
    new = [sent[index] for index in installed_indexes if not sent[index].HasField("accept_time")]
    configurations = dict(baseline.configurations)
    for installed in (each.measurements for each in new):
        for each in installed.registers:
            if each.register == CONFIGURATION:
                configurations[component] = each.value
            elif each.register in registers:
                registers[each.register] = each.value
        files |= {each.name: each.digest for each in installed.files if each.name in files}
    if files != baseline.files:
        registers[FILES] = _value_of(files.values())
    configurations = {name: digest for name, digest in configurations.items() if digest}
    if baseline.knows_configurations:
        registers[CONFIGURATION] = configuration_value(configurations)
    newest = Update()
    newest.CopyFrom(sent[installed_indexes[-1]])
    newest.accept_time.CopyFrom(timestamp(now_ms))
    others = (each for each in baseline.updates if each.component != component)
    return replace(
        baseline,
        registers=registers,
        files=files,
        configurations=configurations,
        updates=(*others, newest, *sent[installed_indexes[-1] + 1 :]),
        previous=_previous(component, baseline, registers, files, reported),
    )


def is_expected(baseline: Baseline, register: str, measurements: Measurements) -> bool:
    """Returns whether a pinned register has its accepted value, or one that an open update leads to."""
    value = measurements.registers[register]
    if value == baseline.registers.get(register, value):
        return True
    if register == CONFIGURATION:
        return baseline.knows_configurations and _has_expected_configurations(
            baseline, measurements
        )
    if register == FILES and baseline.files:
        return unexpected_files(baseline, measurements.parts_of(FILES)) == []
    return any(
        (each.register, each.value) == (register, value)
        for update in baseline.open_updates
        for each in update.measurements.registers
    )


def _has_expected_configurations(baseline: Baseline, measurements: Measurements) -> bool:
    """Returns whether every inspected component has its accepted configuration or that of an open update."""
    parts = measurements.parts_of(CONFIGURATION)
    missing = [(name, "") for name in baseline.configurations.keys() - dict(parts).keys()]
    allowed = set(baseline.configurations.items()) | {
        (update.component, each.value)
        for update in baseline.open_updates
        for each in update.measurements.registers
        if each.register == CONFIGURATION
    }
    unexpected = {name for name, _ in {*parts, *missing} - allowed}
    return unexpected <= uninspected_components(measurements)


def unexpected_files(
    baseline: Baseline, parts: Sequence[tuple[str, str]]
) -> list[tuple[str, str]] | None:
    """Returns the measured files that have neither their accepted digest nor that of an open update.

    None: this is not known, or the node measures other files than before.
    """
    if [path for path, _ in parts] != list(baseline.files):
        return None
    planned = {
        (each.name, each.digest)
        for update in baseline.open_updates
        for each in update.measurements.files
    }
    allowed = planned | set(baseline.files.items())
    return [part for part in parts if part not in allowed]


def _previous(
    component: str,
    baseline: Baseline,
    registers: Mapping[str, str],
    files: Mapping[str, str],
    reported: node_pb2.ActualState,
) -> tuple[Update, ...]:
    """Returns the versions that updates have replaced, after one of `component`, with the measurements that are
    different now.
    """
    previous = Update(component=component)
    for path, digest in baseline.files.items():
        if files[path] != digest:
            previous.measurements.files.add(name=path, digest=digest)
    for name, value in baseline.registers.items():
        if name not in (FILES, CONFIGURATION) and registers[name] != value:
            previous.measurements.registers.add(register=name, value=value)
    if not previous.HasField("measurements"):
        return baseline.previous
    installed, _ = _reported_of(component, reported)
    last = (e.updates[0] for e in reported.components if e.updates and e.name == component)
    version = next((each.previous_version for each in last if each.version == installed), "")
    # If the node went through another version since its last statement, the measurements are not that version's.
    open_versions = {e.version for e in baseline.open_updates if e.component == component}
    others = tuple(each for each in baseline.previous if each.component != component)
    if not version or version in open_versions:
        return others
    previous.version = version
    return (*others, previous)


def _completed(update: Update, measurements: attestation_pb2.ExpectedMeasurements) -> Update:
    """Returns an update with the known measurements that it does not state itself."""
    planned_update = Update()
    planned_update.CopyFrom(update)
    files = {each.name for each in update.measurements.files}
    registers = {each.register for each in update.measurements.registers}
    planned_update.measurements.files.extend(e for e in measurements.files if e.name not in files)
    planned_update.measurements.registers.extend(
        e for e in measurements.registers if e.register not in registers
    )
    return planned_update


def _is_installed(update: Update, reported: node_pb2.ActualState) -> bool:
    version, config_hash = _reported_of(update.component, reported)
    if update.is_removal:
        return not (version or config_hash)
    return update.version in ("", version) and update.config_hash in ("", config_hash)


def _reported_of(component: str, reported: node_pb2.ActualState) -> tuple[str, str]:
    """Returns the reported version and configuration hash of a component."""
    matching = (each for each in reported.components if each.name == component)
    return next(((each.version, each.config_hash) for each in matching), ("", ""))


#: States of an update in which the component may be neither the old nor the new one, or may go back by itself.
_CHANGING: Final = frozenset(
    {
        node_pb2.UPDATE_STATE_STAGING,
        node_pb2.UPDATE_STATE_APPLYING,
        node_pb2.UPDATE_STATE_VERIFYING,
        node_pb2.UPDATE_STATE_SOAKING,
        node_pb2.UPDATE_STATE_COMMITTING,
        node_pb2.UPDATE_STATE_ROLLING_BACK,
    }
)


def _target_of(update: Update) -> tuple[str, str, bool]:
    return update.version, update.config_hash, update.is_removal


def _value_of(digests: Iterable[str]) -> str:
    """Returns the value of a register that was extended by these digests."""
    return digest_text(
        extended(bytes.fromhex(digest.removeprefix("sha256:")) for digest in digests)
    )
