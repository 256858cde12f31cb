"""Templated configuration files: sends nodes the labels that templates need, and detects drift in the
rendered files.
"""

from collections.abc import Iterator, Mapping
from typing import Final

from google.protobuf.struct_pb2 import Struct

from controller.fleet.configuration_drift import format_path
from controller.fleet.drift_waivers import COMPONENTS_FIELD
from controller.fleet.state_view import StateView
from controller.fleet.supply.policy_evaluator import SupplyPolicyEvaluator
from federation.events.aspects import ACTUAL_STATE, NODE_SPEC
from souverix.agent.v1 import action_pb2
from souverix.settings.config_files import FILES_KEY, NODE_LABELS, select_labels
from souverix.v1 import drift_pb2, node_pb2

#: The last part of the drift field "components.NAME.files".
FILES_FIELD: Final = "files"

#: The drift impact for files that were rendered with outdated node labels.
OTHER_LABELS: Final = "other_labels"


def has_templates(configuration: Struct) -> bool:
    """Returns whether a configuration contains any file template."""
    files = configuration.fields.get(FILES_KEY)
    return files is not None and any(value.HasField("string_value") for value in files.struct_value.fields.values())


def add_labels(state_view: StateView, domain: str, subject: str, config: action_pb2.ResolvedConfig) -> None:
    """Adds the node's labels to `config` if a template might need them.

    Any archive payload is assumed to contain templates, because its content is not inspected.
    """
    if not config.ByteSize():
        return
    if not any(
        has_templates(resolved_component.document)
        or (resolved_component.payload_digest and not resolved_component.release.content.image_id)
        for resolved_component in config.components.values()
    ):
        actual = ACTUAL_STATE.read(state_view, domain, subject)
        if actual is None or not any(component.HasField("files") for component in actual.components):
            return
    config.labels.values.update(get_node_labels(domain, subject, NODE_SPEC.read(state_view, domain, subject)))


def get_node_labels(domain: str, subject: str, spec: node_pb2.NodeSpec | None) -> Mapping[str, str]:
    """Returns the labels for a node's templates: those in its spec, and the built-in labels, which take precedence."""
    return {
        **(spec.labels if spec is not None else {}),
        NODE_LABELS["id"]: subject.removeprefix("nodes/"),
        NODE_LABELS["domain"]: domain,
    }


def describe_file_drift(files: node_pb2.ConfigFiles, labels: Mapping[str, str]) -> tuple[str, str]:
    """Returns the drift impact and the paths or labels that differ, or two empty strings if the files are up
    to date.
    """
    if files.changed_paths:
        return "changed", ", ".join(files.changed_paths)
    differing_labels = select_labels(files.label_names, labels).items() ^ dict(files.labels).items()
    names = ", ".join(sorted({name for name, _ in differing_labels}))
    return (OTHER_LABELS, f"label {names}") if names else ("", "")


def file_drifts(
    supply_policy: SupplyPolicyEvaluator,
    domain: str,
    subject: str,
    desired: node_pb2.DesiredState,
    actual: node_pb2.ActualState,
) -> Iterator[tuple[str, drift_pb2.ComponentDrift]]:
    """Yields (component name, drift) for each component in `desired` whose rendered files in `actual` have drifted."""
    labels = get_node_labels(domain, subject, NODE_SPEC.read(supply_policy.state_view, domain, subject))
    for state in actual.components:
        if (spec := desired.components.get(state.name)) is not None:
            drift = compare_files(supply_policy, domain, spec, state, labels)
            if drift is not None and drift.impact:
                yield state.name, drift


def compare_files(
    supply_policy: SupplyPolicyEvaluator,
    domain: str,
    spec: node_pb2.ComponentSpec,
    state: node_pb2.ComponentState,
    labels: Mapping[str, str],
) -> drift_pb2.ComponentDrift | None:
    """Checks a component's rendered files against its templates and the node's current `labels`.

    Returns None if the component has no templates. The result has an empty impact if the files are up to date.
    """
    if not (spec.target_version or spec.HasField("configuration")):
        return None
    if state.HasField("files"):
        impact, actual_text = describe_file_drift(state.files, labels)
    elif (state.config_hash and has_templates(spec.configuration)) or _release_has_templates(
        supply_policy, domain, state.name, state.version
    ):
        impact, actual_text = "not_filled", "no files"
    else:
        return None
    return drift_pb2.ComponentDrift(
        field=format_path((COMPONENTS_FIELD, state.name, FILES_FIELD)),
        desired="rendered templates",
        actual=actual_text,
        impact=impact,
        severity=drift_pb2.DRIFT_SEVERITY_MEDIUM,
    )


def _release_has_templates(supply_policy: SupplyPolicyEvaluator, domain: str, component: str, version: str) -> bool:
    artifact = supply_policy.artifact(domain, version, component) if version else None
    return artifact is not None and artifact[1].has_templates
