"""Runs the guide's procedures for a stolen zone and a stolen region, while the thief's copy keeps running."""

from __future__ import annotations

import shlex
import shutil
from contextlib import chdir
from pathlib import Path

from controller.fleet.trust import read_domain_trust
from tests.fleet import theft
from tests.fleet.fleet import RECONNECT_TIME_S, Controller, Fleet
from tests.fleet.node_config import config_of
from tests.fleet.replication import assert_log_verifies, create_policy, policies
from tests.operator_shell import commands_on


def follow_guide(
    fleet: Fleet, section: str, since: str, stolen: Controller, *sites: Controller
) -> str:
    """Runs a section's commands with this fleet's hosts and time of theft. Returns their standard output."""
    contexts, output = {each.name: each for each in (stolen, *sites)}, ""
    script = "".join(commands_on(f"security/certificates.md#{section}"))
    for line in script.replace(" 6h", f" {since}").splitlines():
        with chdir(fleet.directory):
            match [
                str(each)
                for word in shlex.split(line)
                for each in sorted(Path().glob(word)) or [word]
            ]:
                case ["souverix-controller", "join", "--host", _, *options]:
                    shutil.rmtree(stolen.directory)
                    stolen.install("join", *options)
                    stolen.start()
                    fleet.advance(seconds=RECONNECT_TIME_S)
                case ["souverixctl", "--context", context, *arguments]:
                    output += contexts[context].ctl(*arguments).out
                case ["souverixctl", *arguments]:
                    output += fleet.root.ctl(*arguments).out
                case _:
                    raise AssertionError(f"unknown command: {line}")
        fleet.advance(seconds=3)
    return output


def list_ca_keys(fleet: Fleet, *domains: str) -> list[object]:
    state = theft.replica_of(fleet.root).state
    records = filter(None, (read_domain_trust(state, domain) for domain in domains))
    return [ca.public_key() for trust in records for ca in trust.certificates]


def test_stolen_zone(fleet: Fleet) -> None:
    root = fleet.root
    root.ctl("set domain global --drift-correction correct")
    zone = fleet.add_controller("zone-1")
    online, offline = fleet.add_node("online", zone), fleet.add_node("offline", zone)
    zone.ctl("create policy zone-1/app --config app:owner=operator --yes")
    token = zone.create_token("--user", "eve")
    since = theft.mark_time(fleet)
    offline.stop()
    thief = theft.steal(fleet, zone)
    thief.admin = theft.issue_user(fleet, thief, "alice")
    with theft.intercept(online, thief):
        thief.ctl("set policy zone-1/app --config app:owner=thief --yes")
        fleet.advance(seconds=20)
        assert config_of(online) == {"owner": "thief"}

        follow_guide(fleet, "recover-from-a-stolen-zone", since, zone)

    offline.start()
    root.ctl("create policy global/new --config app:host=new --yes")
    create_policy(thief, "zone-1/late")
    fleet.advance(seconds=2 * RECONNECT_TIME_S)

    assert config_of(online) == config_of(offline) == {"owner": "operator", "host": "new"}
    assert policies(root, "zone-1").keys() == {"app"}
    assert not policies(thief, "global")
    assert "BUNDLE_KEY_REVOKED" in thief.send_bundle(root, code=2).err
    assert (
        "JOIN_TOKEN_REVOKED" in fleet.ctl("--context", "eve", "auth", "join", token, code=None).err
    )
    assert "compromised CA" in zone.ctl("get nodes", user=thief.admin, code=None).err
    assert not root.attention("CONTROLLER_REVOKED")


def test_stolen_region(fleet: Fleet) -> None:
    root = fleet.root
    root.ctl("set domain global --drift-correction correct")
    region = fleet.add_controller("region-1", level="regional")
    zone, site = (
        fleet.add_controller("zone", region),
        fleet.add_air_gapped_controller("site-1", region),
    )
    region.send_bundle(site)
    fleet.use_local_admin(zone)
    offline = fleet.add_node("offline", zone)
    offline.stop()
    since, ca_keys = theft.mark_time(fleet), list_ca_keys(fleet, "global", "zone", "site-1")
    thief = theft.steal(fleet, region)
    thief.admin = theft.issue_user(fleet, thief, "alice")
    impostor = Controller(fleet, "zone", thief, host="impostor")
    with theft.intercept(zone, thief):
        create_policy(thief, "region-1/forged", durable_at="global")
        fleet.advance(seconds=15)
        assert list(theft.replica_of(zone).state.iter_subjects("region-1", "policies"))
    zone.ctl("create role-binding zone/door --role viewer --member user:eve", user=thief.admin)
    impostor.install("join", thief.create_token("--child", "zone", "--replace", "--reason=forged"))
    fleet.advance(seconds=3)
    thief.send_bundle(site, "--full")
    create_policy(site, "site-1/genuine")

    output = follow_guide(fleet, "recover-from-a-stolen-region", since, region, site)

    offline.start()
    root.ctl("create policy global/new --config app:host=new --yes")
    impostor.configure({"parent.addresses": [region.address]})
    fleet.launch(impostor)
    fleet.advance(seconds=20)
    create_policy(zone, "zone/after", durable_at="global")

    assert "door" in output
    assert config_of(offline)["host"] == "new"
    assert list_ca_keys(fleet, "global", "zone", "site-1") == ca_keys
    assert not theft.replica_of(impostor).state.authority.records
    assert not policies(thief, "global")
    assert policies(root, "site-1").keys() == {"genuine"}
    assert "BUNDLE_KEY_REVOKED" in thief.send_bundle(site, "--full", code=2).err
    for controller in (zone, site):
        assert not list(theft.replica_of(controller).state.iter_subjects("region-1", "policies"))
        assert "compromised CA" in controller.ctl("get nodes", user=thief.admin, code=None).err
    assert_log_verifies(root)
