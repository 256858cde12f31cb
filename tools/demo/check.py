"""`make demo CHECK=1`: verifies the sample data, and runs every command that the demo and its guides suggest."""

import contextlib
import os
import re
import shlex
import subprocess
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path

import click
import httpx

from souverix.client import Client
from souverix.v1 import attention_pb2, controller_pb2, domain_pb2, graph_pb2, node_pb2, supply_chain_pb2
from souverix.v1.connectivity_pb2 import ConnectivityMode
from tools.demo.federation import HARBOUR_ZONE, HOST_NODE, ISLAND, ROOT, ZONE, Demo
from tools.demo.ferries import FERRIES, LEG_S
from tools.demo.nodes import RELAY
from tools.demo.releases import COMPONENT, FAILURE, GOOD_VERSION
from tools.demo.sample_data import ACTIVE, FAILED_ROLLOUT, ROLLOUT, SIGNALLING, STANDBY, VIEWER, ctl
from tools.demo.shell import ENV_FILE, PROJECT
from tools.demo.transcripts import Step, sessions_in
from tools.demo.welcome import suggest_commands
from tools.lab.processes import is_installed
from tools.lab.waiting import DEADLINE_S, eventually, wait_until

#: The README runs twice, because its commands must be repeatable, also after the quick start.
PAGES = ("README.md", "docs/start/quick-start.md", "README.md")

#: The terminal on which the pages' output was captured. The CLI fits its tables to the width.
TERMINAL = {"COLUMNS": "110", "TERM": "dumb", "NO_COLOR": "1"}

#: The lasting items in the attention queue, as (kind, resource). The failed release causes all of them.
ATTENTION_ITEMS = {
    (attention_pb2.ATTENTION_KIND_ROLLOUT_BLOCKED, f"policies/{COMPONENT}"),
    (attention_pb2.ATTENTION_KIND_UPDATE_FAILED, f"nodes/{STANDBY}"),
    (attention_pb2.ATTENTION_KIND_NODE_DRIFT, f"nodes/{STANDBY}"),
}

#: The standby is unhealthy from the failure of the release until its rollback has finished.
ROLLBACK_ITEM = (attention_pb2.ATTENTION_KIND_NODE_UNHEALTHY, f"nodes/{STANDBY}")

#: How long a connectivity state must last to count as visible.
VISIBLE_S = 5


def check_demo(demo: Demo) -> None:
    """Checks the sample data, the suggested commands, and `PAGES`. Raises `AssertionError` on a failure.

    Commands run back to back and are never retried, as when a user pastes them.
    """
    with demo.federation.client(ROOT, VIEWER) as client:
        wait_until(lambda: _has_expected_attention_items(client), "the failed release's attention items")
    eventually(_check_sample_data)
    # These results last, so they are checked after the rollout's transient soak.
    with demo.federation.client(ROOT, VIEWER) as client:
        eventually(lambda: _check_pair(client))
        eventually(lambda: _check_custody(_get_node(client, ACTIVE)))
        eventually(_check_failed_rollout)
        wait_until(lambda: _has_expected_attention_items(client), "the same attention items after the rollback")
    with demo.federation.client(ISLAND) as client:
        [parent] = client.call(controller_pb2.ListPeersRequest()).peers
        assert not parent.last_error, f"{ISLAND} has dialled its parent: {parent}"
    home = httpx.get(demo.console_url(), follow_redirects=True, timeout=DEADLINE_S, trust_env=False)
    assert ISLAND in home.text, f"the console does not show the fleet: HTTP {home.status_code}"

    sessions = [[Step(command)] for command in suggest_commands(uses_etcd=demo.uses_etcd)]
    for page in PAGES:
        page_sessions = sessions_in((PROJECT / page).read_text())
        assert page_sessions, f"{page} has no console blocks"
        sessions += page_sessions

    variables = demo.federation.directory / "variables.sh"
    variables.touch()
    differences = []
    for session in sessions:
        if missing := _missing_program(demo, session):
            click.echo(f"Skipped because {missing} is not available: {session[0].command}")
            assert "CI" not in os.environ, f"CI must provide {missing}"
            continue
        for step in session:
            output = _run(step.command, variables)
            # The pages show a federation on etcd.
            shows_other_backend = not demo.uses_etcd and "etcd" in step.shown
            if not (shows_other_backend or step.matches(output)):
                differences.append(f"$ {step.command}\n{output}--- expected:\n{step.shown}")
    assert not differences, "\n\n".join(["the documented output is out of date:", *differences])

    [program] = re.findall(r"(?ms)^```python\n(.*?)^```", (PROJECT / "README.md").read_text())
    output = _run(f"python -c {shlex.quote(program)}", variables)
    assert len(re.findall(r"SUCCEEDED /var is \d+% full", output)) == 3, f"the README's program printed:\n{output}"

    # The quick start has sent the ferries to sea. If a state was cut short, the next leg repeats it.
    with demo.federation.client(ROOT, VIEWER) as client:
        eventually(lambda: _check_voyages(client), timeout_s=3 * LEG_S)

    processes = demo.federation.processes.values()
    exited = [running.name for running in processes if running.process.poll() is not None]
    assert not exited, f"these processes exited unexpectedly: {', '.join(exited)}"
    click.echo("The sample data, the README and the quick start passed the check.")


def _has_expected_attention_items(client: Client) -> bool:
    """Returns whether the queue has exactly `ATTENTION_ITEMS`, including any that are acknowledged or snoozed.

    Raises `AssertionError` if it has any other item than `ROLLBACK_ITEM`, even briefly.
    """
    states = set(attention_pb2.AttentionState.keys()) - {"ATTENTION_STATE_UNSPECIFIED"}
    items = client.fetch_all(attention_pb2.ListAttentionItemsRequest(states=states)).items
    unexpected = [item for item in items if (item.kind, item.resource) not in {*ATTENTION_ITEMS, ROLLBACK_ITEM}]
    assert not unexpected, f"the demo starts with unexpected attention items: {unexpected}"
    return {(item.kind, item.resource) for item in items} == ATTENTION_ITEMS


def _check_sample_data() -> None:
    status = ctl(f"rollout status {ROLLOUT}")
    assert re.search(rf"{HARBOUR_ZONE}-n\d+ .* SOAKING", status), f"no node has been updated: {status}"
    assert f"node={HOST_NODE}" in ctl(f"logs {HOST_NODE}"), f"{HOST_NODE} has no log"


def _check_failed_rollout() -> None:
    status = ctl(f"get rollout {FAILED_ROLLOUT}")
    assert "PAUSED" in status, f"{FAILED_ROLLOUT} is not paused: {status}"


def _check_pair(client: Client) -> None:
    """Checks the redundancy group, its relationships, and the standby's rollback."""
    zone = client.call(domain_pb2.GetDomainRequest(name=f"domains/{ZONE}")).domain
    active, standby = _get_node(client, ACTIVE), _get_node(client, STANDBY)
    label = zone.spec.redundancy_groups.label
    assert active.spec.labels[label] == standby.spec.labels[label] != "", "there is no redundant pair"

    for domain, source, target in SIGNALLING:
        request = graph_pb2.ListRelationshipsRequest(domain=domain, types=[graph_pb2.EDGE_TYPE_SIGNALING])
        specs = [relationship.spec for relationship in client.fetch_all(request).relationships]
        assert (source, target) in {(spec.from_node, spec.to_node) for spec in specs}, specs

    assert any(
        component.version == GOOD_VERSION and FAILURE in update.reason
        for component in standby.actual_state.components
        for update in component.updates
        if update.state == node_pb2.UPDATE_STATE_ROLLED_BACK
    ), f"{STANDBY} has not rolled back: {standby.actual_state}"


def _check_custody(node: node_pb2.Node) -> None:
    chain, integrity = node.supply_chain, node.trust.runtime_attestation.integrity_state
    evidence = {
        "origin": chain.hardware.manufacturing_origin,
        "hardware": chain.hardware_check.state == supply_chain_pb2.HARDWARE_STATE_AS_REGISTERED,
        "firmware signature": chain.firmware.signature_chain,
        "verified release": any(
            component.verdict == supply_chain_pb2.COMPONENT_VERDICT_VERIFIED
            and component.provenance
            and component.sbom_hash
            for component in chain.components
        ),
        "host SBOM": chain.software.sbom_hash,
        "attestation": integrity == supply_chain_pb2.INTEGRITY_STATE_VERIFIED,
    }
    missing = [name for name, is_present in evidence.items() if not is_present]
    assert not missing, f"the chain of custody of {node.id} lacks: {', '.join(missing)}"


def _check_voyages(client: Client) -> None:
    """Checks in the event log that each connectivity state has lasted for `VISIBLE_S` on a node behind the relay."""
    missing = set(ConnectivityMode.values()) - {ConnectivityMode.CONNECTIVITY_MODE_UNSPECIFIED}
    for ferry in FERRIES:
        request = controller_pb2.ListLogEventsRequest(domain=HARBOUR_ZONE, resource=f"nodes/{ferry}")
        end_s = time.time()
        for event in client.fetch_all(request).events:  # Newest first.
            if event.value.HasField("link_state"):
                link, start_s = event.value.link_state, event.write_time.seconds
                if link.relay == RELAY and end_s - start_s >= VISIBLE_S:
                    missing.discard(link.mode)
                end_s = start_s
    assert not missing, f"no ferry has shown {sorted(map(ConnectivityMode.Name, missing))}"


def _get_node(client: Client, node: str) -> node_pb2.Node:
    return client.call(node_pb2.GetNodeRequest(name=f"nodes/{node}")).node


def _missing_program(demo: Demo, session: Sequence[Step]) -> str | None:
    commands = "\n".join(step.command for step in session)
    if "demo failover" in commands and not demo.uses_etcd:
        return "etcd"
    if "grpcurl" in commands and not is_installed("grpcurl"):
        return "grpcurl"
    return None


def _run(command: str, variables: Path) -> str:
    """Runs a command on a terminal, and returns its standard output. Shell variables persist in `variables`."""
    script = f'. "$0"\n. {ENV_FILE}\n{command}\nexport -p > "$0"'
    reader, terminal = os.openpty()
    output = b""
    with tempfile.TemporaryFile("w+") as errors:
        with subprocess.Popen(
            ["timeout", str(2 * DEADLINE_S), "sh", "-aec", script, variables],
            cwd=PROJECT,
            env=os.environ | TERMINAL,
            stdin=subprocess.DEVNULL,
            stdout=terminal,
            stderr=errors,
        ) as shell:
            os.close(terminal)
            # Reading fails with EIO once the command has closed the terminal.
            with os.fdopen(reader, "rb", buffering=0) as screen, contextlib.suppress(OSError):
                while chunk := screen.read(4096):
                    output += chunk
        errors.seek(0)
        text = output.decode().replace("\r\n", "\n")
        assert shell.returncode == 0, f"$ {command}\n{text}{errors.read()}exit code {shell.returncode}"
    return text
