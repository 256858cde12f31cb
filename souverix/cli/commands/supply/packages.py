"""Commands that find nodes by package, vulnerability or verification status, and show a node's SBOM history.

Results always report how much data is unknown, so that missing data is not mistaken for a clean result.
"""

from collections.abc import Mapping
from typing import Any

import click

from souverix.cli import listing, options, verbs
from souverix.cli.commands import projections
from souverix.cli.commands.supply.artifacts import UNVERIFIED_NODE_COLUMNS
from souverix.cli.commands.supply.vulnerabilities import print_findings, suppressed_option
from souverix.cli.listing import send_list
from souverix.cli.requests import send
from souverix.cli.results import Columns, age, build_field_columns, enum_cell, present, print_data_age, show_table
from souverix.cli.session import Session
from souverix.client.errors import BadInput
from souverix.client.vulnerabilities import count_unknown_nodes, is_vulnerability_id
from souverix.formatting import format_count
from souverix.settings.options import option
from souverix.v1 import artifact_pb2, vulnerability_pb2

#: The maximum number of package URLs per table row. `-o json` includes all of them.
MAX_PURLS_SHOWN = 3

#: The placeholder shown instead of a component name for the host itself.
HOST_LABEL = "(host)"


def _find_exposure_sources(node: artifact_pb2.NodeExposure) -> list[artifact_pb2.ComponentExposure]:
    """Returns the components, including the host, whose vulnerability exposure equals the node's overall exposure."""
    return [component for component in node.components if component.exposure == node.exposure]


def _format_packages(node: artifact_pb2.NodeExposure) -> str:
    """Formats the first few matching packages. A single source package can produce many matches."""
    purls = list(dict.fromkeys(purl for component in _find_exposure_sources(node) for purl in component.purls))
    omitted_count = len(purls) - MAX_PURLS_SHOWN
    return ", ".join(purls[:MAX_PURLS_SHOWN]) + (f" and {omitted_count} more" if omitted_count > 0 else "")


AFFECTED_NODE_COLUMNS: Columns = {
    **build_field_columns("node", "domain", "exposure"),
    "COMPONENTS": lambda node: ", ".join(
        component.component or HOST_LABEL for component in _find_exposure_sources(node)
    ),
    "PACKAGES": _format_packages,
    "SBOM AGE": "sbom_time",
    "HOST SBOM": "sbom_digest",
}
SBOM_COLUMNS: Columns = {
    "COMPONENT": lambda version: version.component or HOST_LABEL,
    "SBOM": "digest",
    "STATE": lambda version: version.reason or enum_cell(version, "state"),
    "PACKAGES": "component_count",
    "UNIDENTIFIED": "unidentified_count",
    "SOFTWARE": "software_version",
    "OBSERVED": "observe_time",
    "RECORDED": "record_time",
}
PACKAGE_CHANGE_COLUMNS = {"PACKAGE": "purl", "BEFORE": "versions_before", "AFTER": "versions_after"}


@verbs.get.command("affected-nodes", short_help="List nodes that have a package or vulnerability.")
@click.argument("purl", metavar="PACKAGE|VULNERABILITY")
@click.argument("version_range", metavar="[RANGE]", default="")
@options.scope_options
@option("--unknown", "Also list nodes whose exposure is unknown.", "include_unknown")
@suppressed_option
@projections.node_options()
@projections.window_options(no_history_hint="use `souverixctl get sboms NODE` to see a node's earlier SBOMs")
@listing.options(artifact_pb2.FindAffectedNodesRequest, has_node_filter=True)
def get_affected_nodes(session: Session, **option_values: Any) -> None:
    """List nodes that have a package or vulnerability, either on the host or in a running release.

    PACKAGE is a name or a package URL such as pkg:deb/debian/openssl?distro=debian-12. It also matches packages built
    from a source package with that name. RANGE uses the same syntax as advisories: '<3.0.11-1', '>=4.0 <4.17.20',
    '[2.0,2.17.1)', or a vers URI. Without RANGE, every version matches.

    VULNERABILITY is a CVE or advisory ID. The affected packages and ranges are looked up in the controller's feeds. If
    no feed contains the ID, all nodes are reported as unknown.

    A node is reported as unknown rather than unaffected if its host or a component has no SBOM, an SBOM does not cover
    the package type, or the versions cannot be compared. The exit code is 0 whether or not any nodes match.

    \b
    souverixctl get affected-nodes CVE-2021-44228
    souverixctl get affected-nodes log4j-core '<2.17.1'
    souverixctl get affected-nodes 'pkg:deb/debian/openssl?distro=debian-12' '<3.0.11-1~deb12u2'
    souverixctl get affected-nodes 'pkg:deb/debian/gcc-12?arch=source' '<12.2.0-14+deb12u1'
    souverixctl get affected-nodes pkg:pypi/cryptography '<42' --unknown -o json
    """
    if is_vulnerability_id(option_values["purl"]):
        _list_vulnerable_nodes(session, option_values)
        return
    if option_values["include_suppressed"]:
        raise BadInput("--suppressed applies only to vulnerabilities, not to packages")
    request = artifact_pb2.FindAffectedNodesRequest()
    reply = send_list(session, request, option_values, AFFECTED_NODE_COLUMNS, "no nodes are known to have this package")
    if session.output.is_table:
        _print_counts(session, reply.counts, option_values)
        if reply.range_types:
            session.output.note(f"the range is invalid except for these package types: {', '.join(reply.range_types)}")
        if reply.HasField("oldest_sbom_time"):
            session.output.note(f"the oldest SBOM is {age(reply, 'oldest_sbom_time')} old")
        if reply.counts.unknown_not_covered and not option_values["purl"].startswith("pkg:"):
            session.output.note(
                "a bare name can match any package type; use a package URL to also identify unaffected nodes"
            )
    print_data_age(session, reply)


def _list_vulnerable_nodes(session: Session, option_values: Mapping[str, Any]) -> None:
    if option_values["version_range"]:
        raise BadInput(
            f"RANGE cannot be used with vulnerability ID {option_values['purl']}, because its advisories "
            "define the affected versions",
            "remove RANGE, or use a package URL if you meant a package with this name",
        )
    request = vulnerability_pb2.FindVulnerableNodesRequest(vulnerability=option_values["purl"])
    reply = send_list(session, request, option_values, AFFECTED_NODE_COLUMNS, "no nodes are known to be affected")
    if session.output.is_table:
        _print_counts(session, reply.counts, option_values)
        print_findings(session, reply)
    print_data_age(session, reply)


def _print_counts(session: Session, counts: artifact_pb2.ExposureCounts, option_values: Mapping[str, Any]) -> None:
    """Prints the exposure totals, with unknown nodes broken down by cause."""
    unknown_counts = {
        "without an SBOM": counts.unknown_no_sbom,
        "with an unmeasured component": counts.unknown_not_measured,
        "with an unprocessed SBOM": counts.unknown_not_read,
        "with an invalid SBOM": counts.unknown_invalid_sbom,
        "with a version that cannot be compared": counts.unknown_version,
        "with an SBOM that does not cover this package type": counts.unknown_not_covered,
        "not covered by any feed": counts.unknown_no_feed,
    }
    text = ", ".join(f"{number} {label}" for label, number in unknown_counts.items() if number)
    suppressed_suffix = f", {counts.suppressed} suppressed" if counts.suppressed else ""
    session.output.line(
        f"{counts.affected} of {format_count(counts.nodes, 'node')} affected, {counts.not_affected} "
        f"unaffected{suppressed_suffix}; unknown: {text or 'none'}"
    )
    if count_unknown_nodes(counts) and not option_values["include_unknown"]:
        session.output.note(
            "use --unknown to list the nodes with unknown exposure, and `souverixctl get vulnerabilities --node NODE` "
            "to see the reasons for one node"
        )


@verbs.get.command("sboms")
@options.node_argument
@option("--compare-with DIGEST", "Compare the latest SBOM with this SBOM. Default: the previous SBOM.")
@option("--component NAME", "Compare this component's SBOMs instead of the host's.")
@listing.options()
def get_sboms(session: Session, name: str, **option_values: Any) -> None:
    """Show a node's SBOM history, newest first, and the package changes between two SBOMs.

    The history covers the host and its components. To download the host SBOM, use `get blob NODE --name sbom`.

    \b
    souverixctl get sboms a1-gw-1
    souverixctl get sboms a1-gw-1 --component gateway
    """
    request = artifact_pb2.GetSbomLineageRequest(node=name.removeprefix("nodes/"))
    reply = send(session, request, option_values)
    component = option_values["component"] or ""

    def show() -> None:
        versions = [*reply.versions, *reply.releases]
        show_table(session, SBOM_COLUMNS, versions, "no SBOMs have been processed for this node yet")
        if reply.compared:
            show_table(session, PACKAGE_CHANGE_COLUMNS, reply.changes, "no package changes")
        elif sum(version.component == component for version in versions) > 1:
            session.output.note("the two SBOMs cannot be compared: the controller no longer has one of them")
        if reply.unknown_components:
            unknown = ", ".join(reply.unknown_components)
            session.output.note(f"no SBOM is available for the running version of these components: {unknown}")

    present(session, reply, show)


@verbs.get.command("unverified-nodes")
@options.scope_options
@projections.node_options()
@projections.window_options()
@listing.options(artifact_pb2.ListUnverifiedNodesRequest, has_node_filter=True)
def list_unverified(session: Session, **option_values: Any) -> None:
    """List nodes that have an unverified or unmeasured component.

    \b
    souverixctl get unverified-nodes --domain region-a
    """
    request = artifact_pb2.ListUnverifiedNodesRequest()
    reply = send_list(session, request, option_values, UNVERIFIED_NODE_COLUMNS, "no unverified nodes found")
    if session.output.is_table:
        session.output.line(
            f"{reply.unverified_count} of {format_count(reply.node_count, 'node')} with unverified software,"
            f" {reply.verified_count} verified; {reply.unknown_count} unknown"
        )
