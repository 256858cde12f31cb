"""An exception lets one policy or job pass a freeze or maintenance window until it expires."""

import pytest

from tests.fleet.fleet import RECONNECT_TIME_S, Fleet
from tests.fleet.node_config import delivered_config
from tests.fleet.sites import Sites, format_window

FREEZE = "--freeze '2020-01-01/2099-01-01 audit'"


@pytest.mark.parametrize("strategy", ["--soak-time 1s", ""], ids=["staged", "unstaged"])
@pytest.mark.parametrize("ending", ["expires", "is ended"])
def test_an_exception_covers_every_edit_until_it_ends(fleet: Fleet, strategy: str, ending: str) -> None:
    ctl, node = fleet.root.ctl, fleet.add_node("n1")

    def edit(port: int) -> int:
        ctl(f"set policy global/sip --config app:port={port} --yes")
        fleet.advance(seconds=20)
        return int(delivered_config(node)["port"])

    ctl(f"create policy global/sip --config app:port=1 {strategy} --yes")
    fleet.advance(seconds=20)
    ctl(f"set domain global {FREEZE} --yes")
    assert edit(2) == 1

    ctl("rollout override global/sip --ttl 2m --reason 'ticket 4711'")
    fleet.advance(seconds=20)
    assert delivered_config(node)["port"] == 2
    assert edit(3) == 3
    assert "ticket 4711" in ctl("rollout status global/sip", code=None).err

    if ending == "expires":
        fleet.advance(seconds=90)
    else:
        ctl("rollout override global/sip --ttl 0s --reason done")
    assert edit(4) == 3
    assert "ticket 4711" not in ctl("rollout status global/sip", code=None).err


@pytest.mark.parametrize("restriction", ["freeze", "window"])
def test_a_waiting_job_runs_once_it_has_an_exception(sites: Sites, restriction: str) -> None:
    sites.add_node("n1")
    setting = FREEZE if restriction == "freeze" else f"--maintenance-window {format_window(300, 360)}"
    sites.ctl(f"set domain global {setting} --yes")
    for job in ("urgent", "routine"):
        sites.ctl(f"create job global/{job} --action 'restart sip' --soak-time 1s --yes")
    sites.wait(30)

    def state(job: str) -> str:
        return str(sites.ctl(f"get job global/{job} -o json").json["job"]["rollout"]["state"])

    assert state("urgent") == "ROLLOUT_STATE_RUNNING"
    sites.ctl("rollout override --job global/urgent --reason 'it hangs'")
    sites.wait_until(lambda: state("urgent") == "ROLLOUT_STATE_COMPLETED", 120, 10)
    assert state("routine") == "ROLLOUT_STATE_RUNNING"


def test_a_disconnected_site_grants_an_exception_for_an_inherited_policy(fleet: Fleet) -> None:
    root, zone = fleet.root, fleet.add_controller("zone")
    nodes = [fleet.add_node("n1", zone), fleet.add_node("n2")]
    root.ctl("create policy global/sip --config app:port=1 --yes")
    fleet.advance(seconds=20)
    root.ctl("set domain global --freeze '2020-01-01/2099-01-01 +local-emergencies audit' --yes")
    root.ctl("set policy global/sip --config app:port=2 --yes")
    fleet.advance(seconds=20)
    fleet.partition(zone)
    fleet.advance(seconds=RECONNECT_TIME_S)
    assert [delivered_config(node)["port"] for node in nodes] == [1, 1]

    zone.ctl("rollout override global/sip --in zone --reason 'dropped calls'")
    fleet.advance(seconds=20)
    assert [delivered_config(node)["port"] for node in nodes] == [2, 1]

    fleet.heal(zone)
    fleet.advance(seconds=RECONNECT_TIME_S)
    assert [delivered_config(node)["port"] for node in nodes] == [2, 1]
    assert "dropped calls" in root.ctl("rollout status global/sip", code=None).err


def test_a_job_does_not_inherit_the_exception_of_a_deleted_job(sites: Sites) -> None:
    daemon = sites.add_node("n1")
    create = "create job global/restart --action 'restart sip' --soak-time 1s --yes"
    sites.ctl(f"set domain global {FREEZE} --yes")
    sites.ctl(create)
    sites.ctl("rollout override --job global/restart --reason 'it hangs'")
    sites.wait_until(lambda: daemon.restarts and daemon.is_up, 120, 5)
    sites.wait(20)

    sites.ctl("delete job global/restart")
    sites.ctl(create)
    sites.wait(20)
    assert len(daemon.restarts) == 1
    assert "it hangs" not in sites.ctl("rollout status --job global/restart", code=None).err

    sites.ctl("rollout override --job global/restart --reason 'it hangs again'")
    sites.wait_until(lambda: len(daemon.restarts) == 2, 120, 5)
