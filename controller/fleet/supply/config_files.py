"""Which components have templates, which labels a node gets for them, and how its files differ (decision 151)."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Final

from google.protobuf.struct_pb2 import Struct

from controller.fleet.configuration_drift import format_path
from controller.fleet.drift_waivers import COMPONENTS_FIELD
from controller.fleet.facts import Facts
from controller.fleet.supply.admission_policy import AdmissionPolicy
from federation.events.aspects import ACTUAL_STATE, NODE_SPEC
from souverix.agent.v1 import action_pb2
from souverix.settings.config_files import FILES_KEY, labels_among
from souverix.v1 import drift_pb2, node_pb2

#: The last part of the drift field "components.NAME.files".
FILES_FIELD: Final = "files"

#: The impact of files that were filled with labels that the node has no longer.
OTHER_LABELS: Final = "other_labels"


def has_templates(configuration: Struct) -> bool:
    """Tells whether a configuration gives the template of a file."""
    files = configuration.fields.get(FILES_KEY)
    return files is not None and any(
        each.HasField("string_value") for each in files.struct_value.fields.values()
    )


def add_labels(facts: Facts, domain: str, subject: str, apply: action_pb2.ResolvedConfig) -> None:
    """Gives a change the node's labels, if a template may read them. Any archive may have one."""
    if not apply.ByteSize():
        return
    if not any(
        has_templates(part.document) or (part.payload_digest and not part.release.content.image_id)
        for part in apply.components.values()
    ):
        actual = ACTUAL_STATE.read(facts, domain, subject)
        if actual is None or not any(each.HasField("files") for each in actual.components):
            return
    apply.labels.SetInParent()
    apply.labels.values.update(labels_of(NODE_SPEC.read(facts, domain, subject)))


def labels_of(spec: node_pb2.NodeSpec | None) -> Mapping[str, str]:
    """Returns the labels of a node."""
    return spec.labels if spec is not None else {}


def difference_of(files: node_pb2.ConfigFiles, labels: Mapping[str, str]) -> tuple[str, str]:
    """Returns the impact of a difference, and the paths or labels that differ; both empty if there is none."""
    if files.changed_paths:
        return "changed", ", ".join(files.changed_paths)
    differing = labels_among(files.label_names, labels).items() ^ dict(files.labels).items()
    names = ", ".join(sorted({name for name, _ in differing}))
    return (OTHER_LABELS, f"label {names}") if names else ("", "")


def file_drifts(
    supply_policy: AdmissionPolicy,
    domain: str,
    subject: str,
    desired: node_pb2.DesiredState,
    actual: node_pb2.ActualState,
) -> Iterator[tuple[str, drift_pb2.ComponentDrift]]:
    """Yields each declared component whose files differ, after its name."""
    labels = labels_of(NODE_SPEC.read(supply_policy.facts, domain, subject))
    for state in actual.components:
        if (spec := desired.components.get(state.name)) is not None:
            drift = compare_files(supply_policy, domain, spec, state, labels)
            if drift is not None and drift.impact:
                yield state.name, drift


def compare_files(
    supply_policy: AdmissionPolicy,
    domain: str,
    spec: node_pb2.ComponentSpec,
    state: node_pb2.ComponentState,
    labels: Mapping[str, str],
) -> drift_pb2.ComponentDrift | None:
    """Compares a component's files on a node with `labels`. Correct files have no impact. None: it needs no files."""
    if not (spec.target_version or spec.HasField("configuration")):
        return None
    if state.HasField("files"):
        impact, found = difference_of(state.files, labels)
    elif (state.config_hash and has_templates(spec.configuration)) or _in_release(
        supply_policy, domain, state.name, state.version
    ):
        impact, found = "not_filled", "no files"
    else:
        return None
    return drift_pb2.ComponentDrift(
        field=format_path((COMPONENTS_FIELD, state.name, FILES_FIELD)),
        desired="its templates",
        actual=found,
        impact=impact,
        severity=drift_pb2.DRIFT_SEVERITY_MEDIUM,
    )


def _in_release(supply_policy: AdmissionPolicy, domain: str, component: str, version: str) -> bool:
    artifact = supply_policy.artifact(domain, version, component) if version else None
    return artifact is not None and artifact[1].has_templates
