"""A zone is retired while its controller is running."""

from tests.fleet.fleet import Fleet


def test_a_retired_zone_is_locked_out_and_continues_within_its_autonomy(fleet: Fleet) -> None:
    root, zone = fleet.root, fleet.add_controller("zone")
    fleet.add_node("edge-1", zone)
    fleet.ctl("--context", "bob", "auth", "join", zone.create_token("--user", "bob"))
    zone.ctl("auth whoami", user="bob")
    root.ctl("set authority zone --autonomy isolated,policies")
    fleet.advance(seconds=3)
    assert "versions" not in zone.ctl("get authority zone").out

    retire = ("federation", "retire", "zone", "--reason", "site closed", "--yes")
    assert "zone-control is connected" in root.ctl(*retire, code=4).err
    root.ctl(*retire, "--force")
    fleet.advance(seconds=10)

    assert "site closed" in root.ctl("get domains --retired").out
    assert "nodes" not in root.ctl("get nodes -o json").json
    assert "was retired" in root.ctl("auth whoami", user="bob", code=5).err
    assert "zone-control is still sending requests" in root.ctl("get attention -o json").out
    assert "site closed" in zone.ctl("get attention -o json").out
    zone.ctl("create policy zone/local --config app:level=debug")
    deployment = zone.ctl("set desired-state edge-1 --version app=2.0", code=4)
    assert "does not have the autonomy flag (can_deploy_versions)" in deployment.err
