"""`souverix-fleetsim` against a controller: direct streams and relays, outages, upgrades and protocol violations."""

from datetime import UTC, datetime
from unittest import mock

import pytest

from controller.pki.key_store import KeyStore
from souverix.fleetsim.faults import LABEL, SCENARIOS, generate_faults
from souverix.fleetsim.fleet import run_fleet
from souverix.fleetsim.main import main as souverix_fleetsim
from souverix.trust.files import write_ca
from souverix.trust.keys import to_pem
from tests.fleet.fleet import Fleet
from tests.fleet.runtime import Host, run_command

NODES = [f"sim-{number:02}" for number in range(1, 13)]


def simulate(fleet: Fleet, scenario: str, *, seed: int = 1, relays: int = 0) -> Host:
    """Starts the simulator with `NODES`. It gets the root's CA, relay certificates and a role."""
    root, directory = fleet.root, fleet.directory / "simulator"
    ca = KeyStore(root.data_dir).load_ca(datetime.now(UTC))
    assert ca is not None
    (directory / "ca").mkdir(parents=True)
    write_ca(directory / "ca", ca.certificates, to_pem(ca.key))
    for number in range(1, max(relays, 1) + 1):
        relay = f"sim-relay-{number}"
        root.ctl(f"pki issue relay {relay} --ca-dir {directory}/ca --out {directory}/{relay}")
    root.ctl("create role-binding global --role operator --member user:fleet-generator")

    options = f"--nodes {len(NODES)} --scenario {scenario} --seed {seed} --register"
    options += f" --controller {root.address} --ca-dir {directory}/ca"
    options += f" --relays {relays} --tls {directory}" if relays else f" --streams --tls {directory}/sim-relay-1"
    # The command line builds the settings, and a host runs them in the background.
    with mock.patch("souverix.fleetsim.main.run_fleet") as run, mock.patch("souverix.fleetsim.main.set_up_logs"):
        run_command(souverix_fleetsim, options.split())
    simulator = Host("simulator", directory, lambda _: run_fleet(*run.call_args.args), root)
    fleet.launch(simulator)
    return simulator


@pytest.mark.parametrize(("relays", "paths"), [(0, {""}), (2, {"sim-relay-1", "sim-relay-2"})])
def test_nodes_connect_report_and_run_commands(
    fleet: Fleet, capsys: pytest.CaptureFixture[str], relays: int, paths: set[str]
) -> None:
    root = fleet.root
    simulate(fleet, "calm", relays=relays)
    fleet.advance(seconds=3)

    assert root.node_ids("mode = LIVE AND version:*") == NODES
    assert {root.node(node).connectivity.link.relay for node in NODES} == paths
    root.ctl("command ping --wait", *NODES)
    progress = capsys.readouterr().out
    assert "connected 12/12" in progress
    assert "24 reports" in progress


def test_outages_are_determined_by_the_seed(fleet: Fleet) -> None:
    # The first three outages start before second 10 and end between seconds 20 and 27.
    seed = 81
    faults = {node: generate_faults(SCENARIOS["outages"], seed, node) for node in NODES}
    affected = {node for node in NODES if faults[node].outage_period_s}
    simulate(fleet, "outages", seed=seed, relays=1)

    fleet.advance(seconds=16)
    offline = set(fleet.root.node_ids("mode = AUTONOMOUS"))
    assert offline
    assert offline <= affected < set(NODES)

    fleet.advance(seconds=20)
    assert offline <= set(fleet.root.node_ids("mode = LIVE"))


def test_a_node_upgrades_to_its_declared_version(fleet: Fleet) -> None:
    simulate(fleet, "upgrades")

    fleet.root.ctl("set desired-state sim-01 --version app=9.9.9")
    fleet.advance(seconds=25)

    assert fleet.root.node_ids("version = 9.9.9") == ["sim-01"]


@pytest.mark.parametrize("relays", [0, 1])
def test_misbehaving_nodes_are_labelled_and_do_not_affect_others(
    fleet: Fleet, capsys: pytest.CaptureFixture[str], relays: int
) -> None:
    root = fleet.root
    simulate(fleet, "unruly", seed=577, relays=relays)  # This seed produces every kind of violation.
    fleet.advance(seconds=20)

    orderly = [node for node in NODES if LABEL not in root.node(node).spec.labels]
    assert len(NODES) / 2 < len(orderly) < len(NODES)
    assert set(orderly) <= set(root.node_ids("mode = LIVE"))
    root.ctl("command ping --wait", *orderly)
    progress = capsys.readouterr().out
    assert "violations" in progress
    assert "closed by controller" in progress


def test_the_help_lists_every_scenario_and_an_example() -> None:
    output = run_command(souverix_fleetsim, ["--help"]).out
    for scenario in SCENARIOS:
        assert f"  {scenario} " in output
    assert "souverix-fleetsim --nodes 100 --seed 7" in output


def test_a_node_does_not_upgrade_before_its_wave(fleet: Fleet) -> None:
    simulate(fleet, "upgrades")

    fleet.root.ctl("create policy global/app --version app=9.9.9 --wave 'id = sim-01' --soak-time 10m --yes")
    fleet.advance(seconds=40)

    upgraded = fleet.root.ctl("get nodes --filter 'version.app = 9.9.9' -o json").json["nodes"]
    assert [node["id"] for node in upgraded] == ["sim-01"]
