"""The software of a node as people see it: one row for each component, and one for the firmware of its host."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final, NamedTuple

from souverix.formatting import enum_field_name, format_node_verification
from souverix.v1 import node_pb2, policy_pb2, supply_chain_pb2

#: Digits of a digest that are shown, as many as container tools show.
DIGEST_DIGITS: Final = 12


class SoftwareRow(NamedTuple):
    """One component."""

    name: str
    kind: str
    version: str
    #: Empty: it is not measured.
    digest: str
    #: "VERIFIED", "UNVERIFIED" or "UNKNOWN", by the controller.
    verdict: str
    #: Why it is not verified, or what "VERIFIED" leaves open.
    reason: str = ""
    #: Who has signed it and its provenance. Empty unless it is verified.
    origin: str = ""
    #: What the node has verified by itself.
    by_node: str = "unknown"

    @property
    def short_digest(self) -> str:
        """The first digits of the digest, or "unknown"."""
        return self.digest.removeprefix("sha256:")[:DIGEST_DIGITS] or "unknown"


def software_of(node: node_pb2.Node) -> list[SoftwareRow]:
    """Returns the rows of a whole node."""
    reported = {each.name: each for each in node.actual_state.components}
    rows = [
        SoftwareRow(
            each.name,
            enum_field_name(each, "kind").lower().replace("_", " ") if each.kind else "",
            each.version,
            each.digest,
            enum_field_name(each, "verdict"),
            each.reason or each.caveat,
            _origin_of(each),
            format_node_verification(reported.get(each.name, node_pb2.ComponentState())),
        )
        for each in node.supply_chain.components
    ]
    if version := node.supply_chain.firmware.version:
        rows.append(SoftwareRow("the host", "firmware", version, "", "UNKNOWN"))
    return rows


def declared_versions(spec: policy_pb2.PolicySpec | node_pb2.DesiredState) -> dict[str, str]:
    """Returns the version of each declared component, or an empty string if it declares none."""
    return {name: each.target_version for name, each in spec.components.items()}


def reported_versions(actual: node_pb2.ActualState) -> dict[str, str]:
    """Returns the version of each component that reports one."""
    return {each.name: each.version for each in actual.components if each.name and each.version}


def format_versions(versions: Mapping[str, str]) -> str:
    """Formats versions by component, such as "redis=7.2,sip=2.0". Without a version, only the name is shown."""
    return ",".join(
        f"{name}={version}" if version else name for name, version in sorted(versions.items())
    )


def component_field(component: str, field: str) -> str:
    """Returns the path of a component's field as drift and waivers name it, such as "components.sip.target_version"."""
    name = f'"{component}"' if "." in component else component
    return f"components.{name}.{field}"


def _origin_of(component: supply_chain_pb2.InstalledComponent) -> str:
    builder = component.provenance.removeprefix("signed-by-")
    parts = (
        component.signer and f"signed by {component.signer}",
        builder and f"provenance by {builder}",
    )
    return ", ".join(filter(None, parts))


def brought_by(step: node_pb2.NodeStep) -> str:
    """Describes the targets of a step, such as "sip 2.0, modem 1.1 and configuration"."""
    parts = []
    for each in step.components:
        changed = " and ".join(filter(None, (each.version, each.config_hash and "configuration")))
        changed = changed or each.updater
        parts.append(f"{each.name} {changed}".strip())
    return ", ".join(parts)
