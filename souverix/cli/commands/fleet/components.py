"""Components of nodes: which nodes run a component, how a node's SBOMs changed, and hardware batches.

Every answer also shows what is unknown.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import click

from souverix.cli import listing, options, verbs
from souverix.cli.commands import projections
from souverix.cli.commands.supply.artifacts import UNVERIFIED
from souverix.cli.commands.supply.vulnerabilities import print_findings, suppressed_option
from souverix.cli.listing import send_list
from souverix.cli.requests import send
from souverix.cli.results import Columns, age, columns_of, note_freshness, present, show_table, word
from souverix.cli.session import Session
from souverix.client.errors import BadInput
from souverix.client.vulnerabilities import is_vulnerability_id, unknown_in
from souverix.formatting import counted
from souverix.settings.options import option
from souverix.v1 import artifact_pb2, vulnerability_pb2

#: Package URLs shown for a node; `-o json` has all of them.
PURLS_SHOWN = 3

#: Stands for the host among the names of components.
HOST = "(host)"


def _deciding(node: artifact_pb2.NodeExposure) -> list[artifact_pb2.ComponentExposure]:
    """Returns the host and the components that give a node its exposure."""
    return [each for each in node.components if each.exposure == node.exposure]


def _runs(node: artifact_pb2.NodeExposure) -> str:
    """Lists the first packages. One source package can produce many."""
    purls = list(dict.fromkeys(p for each in _deciding(node) for p in each.purls))
    more = len(purls) - PURLS_SHOWN
    return ", ".join(purls[:PURLS_SHOWN]) + (f" and {more} more" if more > 0 else "")


AFFECTED: Columns = {
    **columns_of("node", "domain", "exposure"),
    "IN": lambda node: ", ".join(each.component or HOST for each in _deciding(node)),
    "RUNS": _runs,
    "SBOM AGE": "sbom_time",
    "HOST SBOM": "sbom_digest",
}
VERSIONS: Columns = {
    "OF": lambda version: version.component or HOST,
    "SBOM": "digest",
    "STATE": lambda version: version.reason or word(version, "state"),
    "PACKAGES": "component_count",
    "UNIDENTIFIED": "unidentified_count",
    "SOFTWARE": "software_version",
    "OBSERVED": "observe_time",
    "RECORDED": "record_time",
}
CHANGES = {"PACKAGE": "purl", "BEFORE": "versions_before", "AFTER": "versions_after"}


@verbs.get.command("affected-nodes", short_help="List the nodes with a package or a vulnerability.")
@click.argument("purl", metavar="PACKAGE|VULNERABILITY")
@click.argument("version_range", metavar="[RANGE]", default="")
@options.scope_options
@option("--unknown", "Include nodes for which this is unknown.", "include_unknown")
@suppressed_option
@projections.node_options()
@projections.window_options(no_past="`souverixctl get sboms NODE` shows what one node had before")
@listing.options(artifact_pb2.FindAffectedNodesRequest, of_nodes=True)
def get_affected_nodes(session: Session, **given: Any) -> None:
    """List the nodes that have a package in a range of versions, on the host or in a release that they run. Without
    RANGE, in any version.

    PACKAGE is a name, or a package URL such as pkg:deb/debian/openssl?distro=debian-12. Packages that are built from a
    source package of this name are found too. Write RANGE as advisories do: '<3.0.11-1', '>=4.0 <4.17.20',
    '[2.0,2.17.1)', or a vers URI.

    VULNERABILITY is a CVE id, or the id of an advisory. The controller's feeds then give the packages and ranges. If no
    feed has the id, all nodes are unknown.

    A node counts as unknown, never as safe, if its host or a component has no SBOM, if an SBOM does not cover this kind
    of package, or if the versions cannot be compared. The exit code is 0 whether nodes are found or not.

    \b
    souverixctl get affected-nodes CVE-2021-44228
    souverixctl get affected-nodes log4j-core '<2.17.1'
    souverixctl get affected-nodes 'pkg:deb/debian/openssl?distro=debian-12' '<3.0.11-1~deb12u2'
    souverixctl get affected-nodes 'pkg:deb/debian/gcc-12?arch=source' '<12.2.0-14+deb12u1'
    souverixctl get affected-nodes pkg:pypi/cryptography '<42' --unknown -o json
    """
    if is_vulnerability_id(given["purl"]):
        _find_vulnerable(session, given)
        return
    if given["include_suppressed"]:
        raise BadInput("only vulnerabilities are suppressed, not packages", "remove --suppressed")
    request = artifact_pb2.FindAffectedNodesRequest()
    reply = send_list(session, request, given, AFFECTED, "no node is known to run it")
    if session.output.is_table:
        _print_counts(session, reply.counts, given)
        if reply.HasField("oldest_sbom_time"):
            session.output.note(f"the oldest SBOM is {age(reply, 'oldest_sbom_time')} old")
        if reply.counts.unknown_not_covered and not given["purl"].startswith("pkg:"):
            session.output.note(
                "a name may be any kind of package; a package URL can also tell which nodes are not affected"
            )
    note_freshness(session, reply)


def _find_vulnerable(session: Session, given: Mapping[str, Any]) -> None:
    if given["version_range"]:
        raise BadInput(
            f"{given['purl']} is read as a vulnerability, whose advisories give the range",
            "remove RANGE; for a package of this name, give its package URL",
        )
    request = vulnerability_pb2.FindVulnerableNodesRequest(vulnerability=given["purl"])
    reply = send_list(session, request, given, AFFECTED, "no node is known to be affected")
    if session.output.is_table:
        _print_counts(session, reply.counts, given)
        print_findings(session, reply)
    note_freshness(session, reply)


def _print_counts(
    session: Session, counts: artifact_pb2.ExposureCounts, given: Mapping[str, Any]
) -> None:
    """Prints the counts, including what is unknown."""
    unknown_counts = {
        "without an SBOM": counts.unknown_no_sbom,
        "with a component that is not measured": counts.unknown_not_measured,
        "with an SBOM that is not processed yet": counts.unknown_not_read,
        "with a refused SBOM": counts.unknown_invalid_sbom,
        "with a version that cannot be compared": counts.unknown_version,
        "with an SBOM that does not cover this kind of package": counts.unknown_not_covered,
        "for lack of a feed": counts.unknown_no_feed,
    }
    text = ", ".join(f"{number} {label}" for label, number in unknown_counts.items() if number)
    suppressed = f", {counts.suppressed} suppressed" if counts.suppressed else ""
    session.output.line(
        f"{counts.affected} of {counted(counts.nodes, 'node')} affected, {counts.not_affected} not{suppressed};"
        f" unknown: {text or 'none'}"
    )
    if unknown_in(counts) and not given["include_unknown"]:
        session.output.note(
            "--unknown lists the nodes for which this is unknown, each with the reason"
        )


@verbs.get.command("sboms")
@options.node_argument
@option(
    "--compare-with DIGEST", "Compare the newest SBOM with this one. Default: the one before it."
)
@option("--component NAME", "Compare the SBOMs of this component. Default: those of the host.")
@listing.options()
def get_sboms(session: Session, name: str, **given: Any) -> None:
    """Show the SBOMs that the host and the components of a node had, newest first, and compare two of them.

    To download that of the host, use `get blob NODE --name sbom`.

    \b
    souverixctl get sboms a1-gw-1
    souverixctl get sboms a1-gw-1 --component gateway
    """
    request = artifact_pb2.GetSbomLineageRequest(node=name.removeprefix("nodes/"))
    reply = send(session, request, given)
    component = given["component"] or ""

    def show() -> None:
        versions = [*reply.versions, *reply.releases]
        show_table(session, VERSIONS, versions, "no SBOM of this node was processed yet")
        if reply.compared:
            show_table(session, CHANGES, reply.changes, "no package changed")
        elif sum(each.component == component for each in versions) > 1:
            session.output.note(
                "the two SBOMs cannot be compared: the controller no longer has one of them"
            )
        if reply.unknown_components:
            unknown = ", ".join(reply.unknown_components)
            session.output.note(f"no SBOM is known of what these components run now: {unknown}")

    present(session, reply, show)


@verbs.get.command("unverified-nodes")
@options.scope_options
@projections.node_options()
@projections.window_options()
@listing.options(artifact_pb2.ListUnverifiedNodesRequest, of_nodes=True)
def list_unverified(session: Session, **given: Any) -> None:
    """List nodes with a component that is not verified, or not measured.

    \b
    souverixctl get unverified-nodes --domain region-a
    """
    request = artifact_pb2.ListUnverifiedNodesRequest()
    reply = send_list(session, request, given, UNVERIFIED, "no such nodes are known")
    if session.output.is_table:
        session.output.line(
            f"{reply.unverified_count} of {counted(reply.node_count, 'node')} with unverified software,"
            f" {reply.verified_count} verified; {reply.unknown_count} unknown"
        )
