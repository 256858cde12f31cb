"""A queued command or job does not outlive its reason, and a blank selection never widens its targets."""

import grpc
import pytest

from souverix.cli.exit_codes import ExitCode
from souverix.v1 import command_pb2, job_pb2, node_pb2
from tests.fleet.fleet import RECONNECT_TIME_S, Controller, Fleet
from tests.fleet.runtime import Host
from tests.fleet.scripts import SimulatedScripts


def add_offline_node(fleet: Fleet, scripts: SimulatedScripts, name: str, at: Controller | None = None) -> Host:
    scripts.add(name, "erase")
    node = fleet.add_node(name, at, settings=scripts.allow(name))
    node.stop()
    return node


def queue(at: Controller, nodes: str, user: str = "") -> str:
    return str(at.ctl(f"command run-script {nodes} --script erase --ttl 30d -o json", user=user).json["command"]["id"])


def outcomes(at: Controller, command_id: str) -> dict[str, str]:
    """Returns the state of each delivery, or the reason of a rejection."""
    request = command_pb2.ListDeliveriesRequest(name=f"commands/{command_id}")
    return {
        delivery.node: delivery.reason
        if delivery.state == command_pb2.DELIVERY_STATE_REJECTED
        else command_pb2.DeliveryState.Name(delivery.state).removeprefix("DELIVERY_STATE_")
        for delivery in at.api.ListDeliveries(request).deliveries
    }


def replace_disk(at: Controller, node: Host) -> None:
    at.api.ResetAgentKey(node_pb2.ResetAgentKeyRequest(name=f"nodes/{node.name}", reason="new disk"))
    node.configure({"state_dir": str(node.directory / "new-disk")})


def test_revoking_a_user_names_and_rejects_their_commands_and_jobs(fleet: Fleet, scripts: SimulatedScripts) -> None:
    root, zone = fleet.root, fleet.add_controller("zone")
    node, mallory = add_offline_node(fleet, scripts, "n1", zone), fleet.add_user("mallory", "domain-admin")
    stolen, honest = queue(root, "n1", mallory), queue(root, "n1")
    root.ctl("create job zone/erase --action 'run-script erase'", user=mallory)  # Forwarded to the zone.
    fleet.advance(seconds=3)

    for options in (["--dry-run"], []):
        warning = root.ctl("pki revoke user:mallory --reason stolen", *options).err
        assert f"command {stolen}: run-script, by user:mallory" in warning
        assert "souverixctl command cancel --issuer user:mallory" in warning
        assert "souverixctl rollout abort --job zone/erase" in warning
        assert honest not in warning
    fleet.advance(seconds=3)
    node.start()
    fleet.advance(seconds=20)

    assert (outcomes(root, stolen), outcomes(root, honest)) == ({"n1": "ISSUER_REVOKED"}, {"n1": "SUCCEEDED"})
    assert len(scripts.runs) == 1
    rollout = root.ctl("get job zone/erase -o json").json["job"]["rollout"]
    assert rollout["state"] == "ROLLOUT_STATE_ABORTED"
    assert "user:mallory created the job is revoked" in rollout["reason"]
    assert "create a new job" in root.ctl("rollout retry --job zone/erase", code=None).err


def test_a_revocation_does_not_change_a_completed_job(fleet: Fleet, scripts: SimulatedScripts) -> None:
    add_offline_node(fleet, scripts, "n1").start()
    bob = fleet.add_user("bob", "domain-admin")
    fleet.root.ctl("create job global/erase --action 'run-script erase' --soak-time 1s", user=bob)
    fleet.advance(seconds=30)

    assert "unfinished" not in fleet.root.ctl("pki revoke user:bob --reason left").err
    fleet.advance(seconds=3)

    assert fleet.root.ctl("get job global/erase -o json").json["job"]["rollout"]["state"] == "ROLLOUT_STATE_COMPLETED"


def test_only_commands_and_jobs_from_before_a_key_reset_are_rejected(fleet: Fleet, scripts: SimulatedScripts) -> None:
    root, node = fleet.root, add_offline_node(fleet, scripts, "n1")
    root.ctl("create node n2")
    earlier = queue(root, "n1 n2")
    root.ctl("create job global/earlier --action 'run-script erase' --filter 'id = n1'")
    fleet.advance(seconds=3)
    replace_disk(root, node)
    later = queue(root, "n1")

    node.start()
    add_offline_node(fleet, scripts, "n2").start()  # A first enrollment.
    fleet.advance(seconds=30)

    assert outcomes(root, earlier) == {"n1": "AGENT_KEY_REPLACED", "n2": "SUCCEEDED"}
    assert outcomes(root, later) == {"n1": "SUCCEEDED"}
    [of_job] = root.api.ListCommands(command_pb2.ListCommandsRequest(job="domains/global/jobs/earlier")).commands
    assert outcomes(root, of_job.id) == {"n1": "AGENT_KEY_REPLACED"}
    assert sorted(run.node for run in scripts.runs) == ["n1", "n2"]


def test_a_command_that_crosses_an_air_gap_is_checked_at_the_site(fleet: Fleet, scripts: SimulatedScripts) -> None:
    root, mallory = fleet.root, fleet.add_user("mallory", "operator")
    island = fleet.add_air_gapped_controller("island")
    root.send_bundle(island)
    replaced, unchanged = (add_offline_node(fleet, scripts, name, island) for name in ("n1", "n2"))
    island.send_bundle(root)
    honest, stolen = queue(root, "n1 n2"), queue(root, "n2", mallory)
    root.ctl("pki revoke user:mallory --reason stolen")
    replace_disk(island, replaced)
    replaced.start()
    unchanged.start()
    fleet.advance(seconds=10)

    root.send_bundle(island)
    fleet.advance(seconds=10)

    assert outcomes(island, honest) == {"n1": "AGENT_KEY_REPLACED", "n2": "SUCCEEDED"}
    assert outcomes(island, stolen) == {"n2": "ISSUER_REVOKED"}


def test_a_users_commands_are_cancelled_by_issuer(fleet: Fleet, scripts: SimulatedScripts) -> None:
    root, bob = fleet.root, fleet.add_user("bob")
    add_offline_node(fleet, scripts, "n1", fleet.add_controller("zone"))
    root.ctl("create role-binding zone/bob --role operator --member user:bob")
    fleet.advance(seconds=3)
    first, second, other = queue(root, "n1", bob), queue(root, "n1", bob), queue(root, "n1")

    preview = root.ctl("delete role-binding zone/bob --dry-run -o json").json["pendingWork"]["items"]
    assert {item["name"] for item in preview} == {f"commands/{first}", f"commands/{second}"}
    assert "2 commands would be cancelled" in root.ctl("command cancel --issuer user:bob --dry-run").err
    fleet.advance(seconds=3)
    assert outcomes(root, first) == {"n1": "PENDING"}

    root.ctl("command cancel --issuer user:bob")
    fleet.advance(seconds=3)

    assert [outcomes(root, command)["n1"] for command in (first, second, other)] == ["CANCELLED"] * 2 + ["PENDING"]


def test_removing_a_member_cancels_their_queued_commands(fleet: Fleet, scripts: SimulatedScripts) -> None:
    root, zone = fleet.root, fleet.add_controller("zone")
    bob, carol, eve = (fleet.add_user(name) for name in ("bob", "carol", "eve"))
    node = add_offline_node(fleet, scripts, "n1", zone)
    root.ctl("create role-binding global/noc --role operator --member user:bob --member user:carol --member user:eve")
    root.ctl("create role-binding zone/carol --role operator --member user:carol")
    fleet.advance(seconds=3)
    commands = [queue(root, "n1", bob), queue(zone, "n1", bob), queue(root, "n1", carol), queue(root, "n1", eve)]

    root.ctl("set role-binding global/noc --member user:eve")
    fleet.advance(seconds=3)
    node.start()
    fleet.advance(seconds=30)

    assert [outcomes(root, command)["n1"] for command in commands] == ["CANCELLED"] * 2 + ["SUCCEEDED"] * 2


def test_changing_a_binding_names_the_commands_of_former_operators(fleet: Fleet) -> None:
    root, bob, eve = fleet.root, fleet.add_user("bob"), fleet.add_user("eve")
    root.ctl("create node n1")
    root.ctl("create role-binding global/noc --role operator --member user:bob --member user:eve")
    fleet.advance(seconds=3)
    commands = {user: queue(root, "n1", user) for user in (bob, eve)}

    def list_named(change: str) -> list[str]:
        warning = root.ctl(f"set role-binding global/noc {change}").err
        return [user for user, command in commands.items() if command in warning]

    assert list_named("--role domain-admin") == []
    assert list_named("--member user:eve") == [bob]
    assert list_named("--role viewer") == [eve]


def test_cancelling_many_deliveries_requires_confirmation(fleet: Fleet, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("souverix.cli.confirmation.MAX_NODES_WITHOUT_PROMPT", 1)
    root = fleet.root
    root.ctl("create node n1")
    commands = [queue(root, "n1") for _ in range(2)]

    assert "add --yes" in root.ctl("command cancel --node n1", code=ExitCode.USAGE).err
    fleet.advance(seconds=1)
    assert [outcomes(root, command)["n1"] for command in commands] == ["PENDING"] * 2
    root.ctl("command cancel --node n1 --yes")
    fleet.advance(seconds=1)
    assert [outcomes(root, command)["n1"] for command in commands] == ["CANCELLED"] * 2


def test_cancelling_by_node_spares_the_other_targets(fleet: Fleet, scripts: SimulatedScripts) -> None:
    root, nodes = fleet.root, [add_offline_node(fleet, scripts, name) for name in ("n1", "n2", "n3")]
    command = queue(root, "n1 n2 n3")

    assert command in root.ctl("command cancel --node n1").out
    root.ctl("command cancel", command, "--node", "n2")
    root.ctl("command cancel --node n4", code=ExitCode.NOT_FOUND)
    root.ctl("command cancel", command, "--node", "n4", code=ExitCode.NOT_FOUND)
    root.restart()
    for node in nodes:
        node.start()
    fleet.advance(seconds=30)

    assert outcomes(root, command) == {"n1": "CANCELLED", "n2": "CANCELLED", "n3": "SUCCEEDED"}
    assert not root.api.GetCommand(command_pb2.GetCommandRequest(name=f"commands/{command}")).command.cancel_requested
    assert [run.node for run in scripts.runs] == ["n3"]


def test_a_blank_selection_does_not_select_every_node(fleet: Fleet) -> None:
    root, action = fleet.root, command_pb2.Action(restart={})
    root.ctl("create node n1")

    assert "--filter is blank" in root.ctl("command restart --domain global --filter ''", code=ExitCode.USAGE).err
    assert "is blank" in root.ctl("create job global/j --action 'restart '", code=ExitCode.USAGE).err
    with pytest.raises(grpc.RpcError, match=r"targets\.filter is blank"):
        root.api.IssueCommand(
            command_pb2.IssueCommandRequest(targets={"domain": "global", "filter": ""}, action=action)
        )
    spec = job_pb2.JobSpec(action=action, node_filter="")
    with pytest.raises(grpc.RpcError, match=r"spec\.node_filter is blank"):
        root.api.CreateJob(job_pb2.CreateJobRequest(domain="global", job_id="j", spec=spec))


@pytest.mark.parametrize(("old", "new"), [("global", "region"), ("region", "global")])
def test_a_binding_that_is_replaced_during_a_partition_cancels_nothing(fleet: Fleet, old: str, new: str) -> None:
    root, bob = fleet.root, fleet.add_user("bob")
    zone = fleet.add_controller("zone", fleet.add_controller("region", level="regional"))
    zone.ctl("create node n1")
    root.ctl(f"create role-binding {old}/old --role operator --member user:bob")
    fleet.advance(seconds=3)
    command = queue(zone, "n1", bob)
    fleet.partition(zone)

    root.ctl(f"create role-binding {new}/new --role operator --member user:bob")
    root.ctl(f"delete role-binding {old}/old")
    fleet.heal(zone)
    fleet.advance(seconds=RECONNECT_TIME_S + 5)

    assert "new" in zone.ctl("get role-bindings").out
    assert outcomes(zone, command) == {"n1": "PENDING"}


def test_removing_a_member_aborts_their_jobs(fleet: Fleet, scripts: SimulatedScripts) -> None:
    root, zone = fleet.root, fleet.add_controller("zone")
    bob, eve = fleet.add_user("bob"), fleet.add_user("eve")
    node = add_offline_node(fleet, scripts, "n1", zone)
    root.ctl("create role-binding global/noc --role domain-admin --member user:bob --member user:eve")
    fleet.advance(seconds=3)
    jobs = {"global/bobs": bob, "zone/bobs": bob, "zone/eves": eve}
    for job, user in jobs.items():
        root.ctl(f"create job {job} --action 'run-script erase'", user=user)

    root.ctl("set role-binding global/noc --member user:eve")
    fleet.advance(seconds=3)
    node.start()
    fleet.advance(seconds=30)

    rollouts = [root.ctl(f"get job {job} -o json").json["job"]["rollout"] for job in jobs]
    assert [rollout["state"] == "ROLLOUT_STATE_ABORTED" for rollout in rollouts] == [True, True, False]
    assert "user:bob no longer has the operator role" in rollouts[0]["reason"]
    assert len(scripts.runs) == 1
