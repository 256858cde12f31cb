"""A node's attestation baseline (its accepted measurements), and how updates change the baseline.

Before a controller sends a node a new version or configuration, it records the update and the expected measurements in
the baseline. Updates are tracked per component.

Invariant: a pinned register must have either its accepted value or the value that a pending update produces. Once the
node reports an update as installed, the new values become the accepted values and earlier updates are discarded.

For example, a file has the accepted digest A, and version 2.0 changes the digest to B. While the update is pending,
both A and B pass attestation. After the node reports 2.0, only B passes. A is remembered as the measurement of the
previous version, so that a planned rollback passes too.

This design is specific to Souverix.
"""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Final

from controller.fleet.attestation.statement import Measurements, format_digest
from controller.fleet.state_view import timestamp
from souverix.trust.agent_proofs import NOT_INSPECTED, extend_register
from souverix.v1 import attestation_pb2, node_pb2

#: The register that measures operator-selected files. Updates change it one file at a time.
FILES: Final = "files"

#: The register that measures component configurations. Updates change it one component at a time.
CONFIGURATION: Final = "configuration"

#: Maximum number of file digests in a baseline. Agents have the same limit.
MAX_FILES: Final = 64

#: Maximum number of updates tracked per component. Only reached if the desired state changes faster than the node can
#: apply it.
MAX_UPDATES: Final = 4

Update = attestation_pb2.PlannedUpdate


@dataclass(frozen=True, slots=True)
class Baseline:
    """A node's accepted measurements and attestation key. Empty until measurements have been accepted."""

    registers: Mapping[str, str] = field(default_factory=dict)
    public_key: bytes = b""
    #: The digests in the "files" register by path, in measurement order. Empty if unknown.
    files: Mapping[str, str] = field(default_factory=dict)
    #: The updates sent to the node, oldest first within each component. Only a component's first update can already be
    #: accepted.
    updates: tuple[Update, ...] = ()
    #: The previous version of each component, with the old values of the measurements that the upgrade changed.
    previous: tuple[Update, ...] = ()
    #: Time of the last accepted TPM counter regression, or 0 if there was none.
    counter_regression_ms: int = 0
    #: Digest of the last accepted boot log and its PCRs, or empty if none was accepted.
    boot_digest: bytes = b""
    #: The digests in the "configuration" register, by component. Valid only if `knows_configurations` is true.
    configurations: Mapping[str, str] = field(default_factory=dict)

    @property
    def knows_configurations(self) -> bool:
        """Whether `configurations` matches the accepted register value.

        The two can differ because an operator accepts only the register value, not the per-component digests.
        """
        return self.registers.get(CONFIGURATION) == compute_configuration_value(self.configurations)

    @property
    def pending_updates(self) -> list[Update]:
        """The updates that were sent to the node but have not been accepted into the baseline yet."""
        return [update for update in self.updates if not update.HasField("accept_time")]

    def get_component_updates(self, component: str) -> list[Update]:
        """Returns the updates of a component, oldest first."""
        return [update for update in self.updates if update.component == component]

    def previous_version(self, component: str) -> Update:
        """Returns a component's previous version and its measurements, or an empty message if they are unknown."""
        return next((update for update in self.previous if update.component == component), Update())


def compute_configuration_value(config_hashes: Mapping[str, str]) -> str:
    """Computes the "configuration" register value from the configuration hash of each component."""
    return _compute_register_value(digest for _, digest in sorted(config_hashes.items()))


def uninspected_components(measurements: Measurements) -> set[str]:
    """Returns the components whose configuration the agent could not measure."""
    marker = format_digest(NOT_INSPECTED)
    return {name for name, digest in measurements.get_parts(CONFIGURATION) if digest == marker}


def add_planned_update(baseline: Baseline, update: Update) -> Baseline:
    """Returns the baseline with a planned update added, or the same baseline if the update adds nothing."""
    updates = baseline.get_component_updates(update.component)
    previous = baseline.previous_version(update.component)
    if not any(_update_target(update)):
        return baseline
    if update.version and update.version == previous.version:
        update = _fill_missing_measurements(update, previous.measurements)
    last_update = updates[-1] if updates else Update()
    if _update_target(last_update) == _update_target(update):
        # An artifact can declare its measurements after the update was sent. In that case, replace the update.
        if last_update.HasField("accept_time") or last_update.measurements == update.measurements:
            return baseline
        updates = updates[:-1]
    elif not updates and not update.HasField("measurements"):
        return baseline
    other_updates = (planned for planned in baseline.updates if planned.component != update.component)
    return replace(baseline, updates=(*other_updates, *[*updates, update][-MAX_UPDATES:]))


def accept_installed_updates(baseline: Baseline, actual_state: node_pb2.ActualState, now_ms: int) -> Baseline:
    """Returns the baseline after accepting the pending updates that the node reports as installed."""
    if any(status.updates and status.updates[0].state in _IN_PROGRESS_STATES for status in actual_state.components):
        return baseline
    for component in dict.fromkeys(update.component for update in baseline.updates):
        baseline = _accept_component_updates(component, baseline, actual_state, now_ms)
    return baseline


def _accept_component_updates(
    component: str, baseline: Baseline, actual_state: node_pb2.ActualState, now_ms: int
) -> Baseline:
    """Returns the baseline after accepting the measurements of one component's installed updates."""
    updates = baseline.get_component_updates(component)
    installed_indexes = [index for index, update in enumerate(updates) if _is_installed(update, actual_state)]
    if not installed_indexes or updates[installed_indexes[-1]].HasField("accept_time"):
        return baseline
    registers, files = dict(baseline.registers), dict(baseline.files)
    # Several updates can be installed at once if the version and the configuration were sent separately.
    newly_installed = [updates[index] for index in installed_indexes if not updates[index].HasField("accept_time")]
    configurations = dict(baseline.configurations)
    for measurements in (update.measurements for update in newly_installed):
        for measurement in measurements.registers:
            if measurement.register == CONFIGURATION:
                configurations[component] = measurement.value
            elif measurement.register in registers:
                registers[measurement.register] = measurement.value
        files |= {file.name: file.digest for file in measurements.files if file.name in files}
    if files != baseline.files:
        registers[FILES] = _compute_register_value(files.values())
    configurations = {name: digest for name, digest in configurations.items() if digest}
    if baseline.knows_configurations:
        registers[CONFIGURATION] = compute_configuration_value(configurations)
    newest_update = Update()
    newest_update.CopyFrom(updates[installed_indexes[-1]])
    newest_update.accept_time.CopyFrom(timestamp(now_ms))
    other_updates = (update for update in baseline.updates if update.component != component)
    return replace(
        baseline,
        registers=registers,
        files=files,
        configurations=configurations,
        updates=(*other_updates, newest_update, *updates[installed_indexes[-1] + 1 :]),
        previous=_record_previous_version(component, baseline, registers, files, actual_state),
    )


def is_expected(baseline: Baseline, register: str, measurements: Measurements) -> bool:
    """Returns whether a pinned register has its accepted value or the value that a pending update produces."""
    value = measurements.registers[register]
    if value == baseline.registers.get(register, value):
        return True
    if register == CONFIGURATION:
        return baseline.knows_configurations and _has_expected_configurations(baseline, measurements)
    if register == FILES and baseline.files:
        return unexpected_files(baseline, measurements.get_parts(FILES)) == []
    return any(
        (measurement.register, measurement.value) == (register, value)
        for update in baseline.pending_updates
        for measurement in update.measurements.registers
    )


def _has_expected_configurations(baseline: Baseline, measurements: Measurements) -> bool:
    """Returns whether every inspected component has either its accepted configuration or a pending one."""
    parts = measurements.get_parts(CONFIGURATION)
    missing_parts = [(name, "") for name in baseline.configurations.keys() - dict(parts).keys()]
    allowed_parts = set(baseline.configurations.items()) | {
        (update.component, measurement.value)
        for update in baseline.pending_updates
        for measurement in update.measurements.registers
        if measurement.register == CONFIGURATION
    }
    unexpected_names = {name for name, _ in {*parts, *missing_parts} - allowed_parts}
    return unexpected_names <= uninspected_components(measurements)


def unexpected_files(baseline: Baseline, parts: Sequence[tuple[str, str]]) -> list[tuple[str, str]] | None:
    """Returns the measured files whose digest matches neither the baseline nor a pending update.

    Returns None if the baseline has no per-file digests, or if the list of measured files has changed.
    """
    if [path for path, _ in parts] != list(baseline.files):
        return None
    planned_files = {
        (file.name, file.digest) for update in baseline.pending_updates for file in update.measurements.files
    }
    allowed_files = planned_files | set(baseline.files.items())
    return [part for part in parts if part not in allowed_files]


def _record_previous_version(
    component: str,
    baseline: Baseline,
    registers: Mapping[str, str],
    files: Mapping[str, str],
    actual_state: node_pb2.ActualState,
) -> tuple[Update, ...]:
    """Returns the new value of `Baseline.previous` after `component` was updated.

    The component's entry records the replaced version and the old values of the measurements that changed.
    """
    previous_update = Update(component=component)
    for path, digest in baseline.files.items():
        if files[path] != digest:
            previous_update.measurements.files.add(name=path, digest=digest)
    for name, value in baseline.registers.items():
        if name not in (FILES, CONFIGURATION) and registers[name] != value:
            previous_update.measurements.registers.add(register=name, value=value)
    if not previous_update.HasField("measurements"):
        return baseline.previous
    installed_version, _ = _get_reported_version_and_hash(component, actual_state)
    latest_updates = (item.updates[0] for item in actual_state.components if item.updates and item.name == component)
    version = next((update.previous_version for update in latest_updates if update.version == installed_version), "")
    # If the node passed through an intermediate version since its last statement, the old measurements do not belong to
    # that version.
    pending_versions = {item.version for item in baseline.pending_updates if item.component == component}
    other_updates = tuple(update for update in baseline.previous if update.component != component)
    if not version or version in pending_versions:
        return other_updates
    previous_update.version = version
    return (*other_updates, previous_update)


def _fill_missing_measurements(update: Update, measurements: attestation_pb2.ExpectedMeasurements) -> Update:
    """Returns a copy of `update`, using `measurements` for any file or register that the update does not declare."""
    planned_update = Update()
    planned_update.CopyFrom(update)
    files = {file.name for file in update.measurements.files}
    registers = {measurement.register for measurement in update.measurements.registers}
    planned_update.measurements.files.extend(known for known in measurements.files if known.name not in files)
    planned_update.measurements.registers.extend(
        known for known in measurements.registers if known.register not in registers
    )
    return planned_update


def _is_installed(update: Update, actual_state: node_pb2.ActualState) -> bool:
    version, config_hash = _get_reported_version_and_hash(update.component, actual_state)
    if update.is_removal:
        return not (version or config_hash)
    return update.version in ("", version) and update.config_hash in ("", config_hash)


def _get_reported_version_and_hash(component: str, actual_state: node_pb2.ActualState) -> tuple[str, str]:
    """Returns the reported version and configuration hash of a component."""
    matches = (status for status in actual_state.components if status.name == component)
    return next(((status.version, status.config_hash) for status in matches), ("", ""))


#: Update states in which a component may be partially updated, or may still roll back automatically.
_IN_PROGRESS_STATES: Final = frozenset(
    {
        node_pb2.UPDATE_STATE_STAGING,
        node_pb2.UPDATE_STATE_APPLYING,
        node_pb2.UPDATE_STATE_VERIFYING,
        node_pb2.UPDATE_STATE_SOAKING,
        node_pb2.UPDATE_STATE_COMMITTING,
        node_pb2.UPDATE_STATE_ROLLING_BACK,
    }
)


def _update_target(update: Update) -> tuple[str, str, bool]:
    return update.version, update.config_hash, update.is_removal


def _compute_register_value(digests: Iterable[str]) -> str:
    """Computes the value of a register after extending it with `digests`."""
    return format_digest(extend_register(bytes.fromhex(digest.removeprefix("sha256:")) for digest in digests))
