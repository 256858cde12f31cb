"""Formats a node's software for display, with one row per component and one for the host firmware."""

from collections.abc import Mapping
from typing import Final, NamedTuple

from souverix.formatting import enum_field_name, format_node_verification
from souverix.v1 import node_pb2, policy_pb2, supply_chain_pb2

#: The number of digest characters to show, matching common container tools.
DIGEST_DIGITS: Final = 12


class SoftwareRow(NamedTuple):
    """The display values for one component."""

    name: str
    kind: str
    version: str
    #: Empty if the component has not been measured.
    digest: str
    #: The controller's verdict: "VERIFIED", "UNVERIFIED" or "UNKNOWN".
    verdict: str
    #: The reason that the component is not verified, or a caveat if it is.
    reason: str = ""
    #: The signers of the artifact and its provenance. Empty unless verified.
    origin: str = ""
    #: The result of the node's own verification.
    by_node: str = "unknown"

    @property
    def short_digest(self) -> str:
        """The abbreviated digest, or "unknown"."""
        return self.digest.removeprefix("sha256:")[:DIGEST_DIGITS] or "unknown"


def build_software_rows(node: node_pb2.Node) -> list[SoftwareRow]:
    """Returns the rows for all of a node's components and its firmware."""
    reported_components = {component.name: component for component in node.actual_state.components}
    rows = [
        SoftwareRow(
            component.name,
            enum_field_name(component, "kind").lower().replace("_", " ") if component.kind else "",
            component.version,
            component.digest,
            enum_field_name(component, "verdict"),
            component.reason or component.caveat,
            _describe_origin(component),
            format_node_verification(reported_components.get(component.name, node_pb2.ComponentState())),
        )
        for component in node.supply_chain.components
    ]
    if version := node.supply_chain.firmware.version:
        rows.append(SoftwareRow("the host", "firmware", version, "", "UNKNOWN"))
    return rows


def declared_versions(spec: policy_pb2.PolicySpec | node_pb2.DesiredState) -> dict[str, str]:
    """Maps each declared component to its target version, which is empty if unset."""
    return {name: component.target_version for name, component in spec.components.items()}


def reported_versions(actual: node_pb2.ActualState) -> dict[str, str]:
    """Maps component names to their reported versions, omitting components without a version."""
    return {
        component.name: component.version for component in actual.components if component.name and component.version
    }


def format_versions(versions: Mapping[str, str]) -> str:
    """Formats versions by component, such as "redis=7.2,sip=2.0". Without a version, only the name is shown."""
    return ",".join(f"{name}={version}" if version else name for name, version in sorted(versions.items()))


def get_component_field(component: str, field: str) -> str:
    """Returns a component field path as used in drift and waivers, such as "components.sip.target_version"."""
    name = f'"{component}"' if "." in component else component
    return f"components.{name}.{field}"


def _describe_origin(component: supply_chain_pb2.InstalledComponent) -> str:
    builder = component.provenance.removeprefix("signed-by-")
    parts = (component.signer and f"signed by {component.signer}", builder and f"provenance by {builder}")
    return ", ".join(filter(None, parts))


def describe_step_targets(step: node_pb2.NodeStep) -> str:
    """Describes the changes that a rollout applies to one node, such as "sip 2.0, modem 1.1 and configuration"."""
    parts = []
    for component in step.components:
        change = " and ".join(filter(None, (component.version, component.config_hash and "configuration")))
        change = change or component.updater
        parts.append(f"{component.name} {change}".strip())
    return ", ".join(parts)
