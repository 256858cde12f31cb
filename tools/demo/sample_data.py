"""Fills the demo with nodes, roles, policies, signed releases, rollouts and relationships.

The fleet is healthy, except for one failed release. The quick start lets the user cause other problems.
"""

import contextlib
import io
import json
import shlex
import shutil
import zipfile
from datetime import UTC, datetime
from functools import partial
from pathlib import Path

import click

from souverix.cli.exit_codes import ExitCode
from souverix.cli.invocation import run
from souverix.v1 import artifact_pb2, graph_pb2, node_pb2
from tools.demo.federation import HARBOUR_ZONE, ISLAND, NODE_COUNT, ROOT, SIMULATED, ZONE, Demo
from tools.demo.ferries import FERRIES
from tools.demo.nodes import PAIR
from tools.demo.releases import BAD_VERSION, COMPONENT, GOOD_VERSION, Signers
from tools.lab.layout import OPERATOR
from tools.lab.waiting import wait_until

#: A user with read-only access.
VIEWER = "viewer"

ADVISORY = "x_SAMPLE-0001"
ROLLOUT = f"{HARBOUR_ZONE}/gateway"
FAILED_ROLLOUT = f"{ZONE}/{COMPONENT}"

#: The standby is the canary of `FAILED_ROLLOUT`.
ACTIVE, STANDBY = PAIR

#: Signalling relationships, as (domain, from, to). The ferry's changes its health during a voyage.
SIGNALLING = (
    (ZONE, f"{ZONE}-n01", ACTIVE),
    (ZONE, f"{ZONE}-n01", STANDBY),
    (HARBOUR_ZONE, FERRIES[0], f"{HARBOUR_ZONE}-n01"),
)


def populate(demo: Demo) -> None:
    """Starts the nodes, creates the sample data, and waits until the root has a report from every node.

    `SOUVERIX_CONTEXTS` must name the demo's contexts. Raises `AssertionError` or `TimeoutError` if a step fails.
    """
    federation = demo.federation
    click.echo("Creating roles, policies and signed releases ...")
    ctl(f"create role-binding {ROOT} --role log-reader --member user:{OPERATOR}")
    ctl(f"create role-binding {ROOT} --role viewer --member user:{VIEWER}")
    _write_advisory(demo.advisories)

    # The island learns its place in the tree from its first bundle.
    federation.wait_for_leader(ISLAND)
    _carry_bundle(demo, ROOT, ISLAND)
    for zone in SIMULATED:
        federation.wait_for_authority(zone)
        ctl(
            f"--context {zone} create policy {zone}/radio --node-tag radio"
            " --config app:channel=6 --config app:power=20 --yes"
        )
    # Agents start last, so that each gets its whole desired state at once.
    demo.register_nodes()
    _publish_releases(demo)
    _create_relationships(demo)
    click.echo(f"Connecting {NODE_COUNT} nodes ...")
    demo.start_agents()

    # The root keeps showing the state in the island's last bundle, so the island must have converged by then.
    _wait_for_no_nodes(demo, ISLAND, "phase = PROVISIONING OR (tags:radio AND drift.state != IN_SPEC)")
    click.echo("Carrying a bundle across the air gap ...")
    _carry_bundle(demo, ISLAND, ROOT)
    _wait_for_reports(demo, ROOT, NODE_COUNT)
    click.echo("Starting rollouts ...")
    ctl(
        f"create policy {ROLLOUT} --version app=souverix-rempart-1.5.0 --node-tag gateway"
        " --wave 20% --wave 50% --max-unavailable 1 --soak-time 20s --yes"
    )
    _cause_rollback(demo)
    # A region tells the root that a zone is connected only once that zone has caught up.
    for zone in (ZONE, HARBOUR_ZONE):
        wait_until(partial(_is_current, zone), f"the root to know that {zone} is connected")


def ctl(line: str, *paths: Path | str) -> str:
    """Runs the CLI with the arguments in `line` and `paths`, and returns its output.

    The CLI runs in this process, which saves a Python start-up per call. Raises `AssertionError` if it fails.
    """
    output = io.StringIO()
    with contextlib.redirect_stdout(output), contextlib.redirect_stderr(output):
        code = run([*shlex.split(line), *map(str, paths)])
    if code == ExitCode.INTERRUPTED:
        raise KeyboardInterrupt
    assert code == ExitCode.OK, f"`{line}` failed: {output.getvalue()}"
    return output.getvalue()


def _publish_releases(demo: Demo) -> None:
    """Requires attestation in the zone, publishes signed firmware and software, and deploys the good version."""
    ctl(f"--context {ZONE} set attestation-policy {ZONE} --pin kernel --pin os.release")
    signers = Signers()
    policy = artifact_pb2.SupplyPolicy(name=f"domains/{ZONE}/supply-policy", spec=signers.supply_policy())
    with demo.federation.client(ZONE) as client:
        client.call(artifact_pb2.UpdateSupplyPolicyRequest(policy=policy))
        client.call(
            artifact_pb2.CreateArtifactRequest(
                domain=ZONE, artifact_id="edgebox-firmware", spec=signers.build_firmware()
            )
        )
    for version in (GOOD_VERSION, BAD_VERSION):
        ctl(
            f"--context {ZONE} create artifact {ZONE}/{COMPONENT}-{version.replace('.', '-')}"
            f" --kind files --component {COMPONENT} --component-version {version}",
            *signers.build_release(version, demo.federation.directory / "releases" / version),
        )
    ctl(
        f"--context {ZONE} create policy {FAILED_ROLLOUT} --node-tag {COMPONENT}"
        f" --version {COMPONENT}={GOOD_VERSION} --yes"
    )


def _create_relationships(demo: Demo) -> None:
    for domain, source, target in SIGNALLING:
        spec = graph_pb2.RelationshipSpec(from_node=source, to_node=target, type=graph_pb2.EDGE_TYPE_SIGNALING)
        with demo.federation.client(domain) as client:
            client.call(
                graph_pb2.CreateRelationshipRequest(domain=domain, relationship_id=f"{source}-to-{target}", spec=spec)
            )


def _cause_rollback(demo: Demo) -> None:
    """Makes the pair a redundancy group, and starts a rollout that fails on the standby a few seconds later."""
    _wait_for_no_nodes(demo, ZONE, f"tags:{COMPONENT} AND drift.state != IN_SPEC")
    # Declared only now, so that both members install their first version at the same time.
    ctl(f"--context {ZONE} set domain {ZONE} --redundancy-label pair --yes")
    ctl(
        f"--context {ZONE} set policy {FAILED_ROLLOUT} --version {COMPONENT}={BAD_VERSION}"
        f" --wave 'standby: id = {STANDBY}' --soak-time 5s --yes"
    )


def _wait_for_no_nodes(demo: Demo, domain: str, node_filter: str) -> None:
    request = node_pb2.ListNodesRequest(domain=domain, filter=node_filter)
    with demo.federation.client(domain) as client:
        wait_until(lambda: not client.fetch_all(request).nodes, f"no node at {domain} to match {node_filter}")


def _is_current(domain: str) -> bool:
    with contextlib.suppress(AssertionError):
        return bool(ctl(f"--context {ROOT} --current get nodes --domain {domain}"))
    return False


def _carry_bundle(demo: Demo, source: str, destination: str) -> None:
    recipient = demo.federation.plan(destination).controller
    ctl(f"--context {source} bundle export --to {recipient} --out", demo.stick)
    ctl(f"--context {destination} bundle import --yes", *demo.stick.iterdir())
    shutil.rmtree(demo.stick)


def _wait_for_reports(demo: Demo, domain: str, count: int) -> None:
    request = node_pb2.ListNodesRequest(domain=domain, include_subtree=True, filter="phase != PROVISIONING")
    with demo.federation.client(domain) as client:
        wait_until(lambda: len(client.fetch_all(request).nodes) == count, f"reports from {count} nodes at {domain}")


def _write_advisory(path: Path) -> None:
    """Writes an OSV archive with one advisory, for package versions that only simulated nodes have."""
    advisory = {
        "id": ADVISORY,
        "modified": f"{datetime.now(UTC):%Y-%m-%dT%H:%M:%SZ}",
        "summary": "Sample advisory for the demo; not a real vulnerability",
        "severity": [{"type": "CVSS_V3", "score": "CVSS:3.1/AV:N/AC:L/PR:N/UI:N/S:U/C:H/I:N/A:N"}],
        "affected": [
            {
                "package": {"ecosystem": "PyPI", "name": "souverix-control-plane"},
                "ranges": [{"type": "ECOSYSTEM", "events": [{"introduced": "2.0.0"}, {"fixed": "2.1.0"}]}],
            }
        ],
    }
    with zipfile.ZipFile(path, "w") as archive:
        archive.writestr(f"{ADVISORY}.json", json.dumps(advisory))
