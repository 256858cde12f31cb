"""Runs the guide's procedures for a stolen zone, region and root, while the thief's copy keeps running."""

import re
import shlex
import shutil
from contextlib import chdir
from pathlib import Path

from controller.fleet.revocation.entries import CALLER_TTL_MS
from controller.fleet.trust import read_domain_trust
from souverix.console.pages.attention import next_step_link
from tests.fleet import theft
from tests.fleet.console import console_page
from tests.fleet.fleet import RECONNECT_TIME_S, Controller, Fleet
from tests.fleet.node_config import delivered_config
from tests.fleet.replication import assert_log_verifies, create_policy, policy_versions
from tests.support.processes.operator_shell import read_shell_blocks


def follow_guide(fleet: Fleet, section: str, since: str, stolen: Controller, *sites: Controller) -> str:
    """Runs a section's commands with this fleet's hosts and time of theft. Returns their standard output."""
    contexts, output = {controller.name: controller for controller in (stolen, *sites)}, ""
    script = "".join(read_shell_blocks(section)).replace("\\\n", "")
    script = script.replace("/etc/souverix/global.toml", str(fleet.root.settings_file))
    # What the deployment guide leaves in the working directory.
    (fleet.directory / f"{stolen.name}.token").touch()
    (fleet.offline_dir / "passphrase").rename(fleet.directory / "passphrase")
    for line in script.replace(" 6h", f" {since}").splitlines():
        command = re.sub(r"\$\(souverix-controller (.*)\)", lambda call: stolen.run(*call[1].split()).out.strip(), line)
        with chdir(fleet.directory):
            match [
                str(argument)
                for word in shlex.split(command)
                for argument in (sorted(Path().glob(word)) if "*" in word else [word])
            ]:
                case ["souverix-controller", "join", "--host", _, *options]:
                    shutil.rmtree(stolen.directory)
                    stolen.install("join", *options)
                    stolen.start()
                    fleet.advance(seconds=RECONNECT_TIME_S)
                case ["souverix-controller", "restore", *arguments]:
                    shutil.rmtree(stolen.directory)
                    stolen.run("restore", *arguments)
                case ["souverix-controller", *arguments]:
                    stolen.run(*arguments)
                case ["systemctl", "enable", "--now", _]:
                    stolen.start()
                    fleet.advance(seconds=RECONNECT_TIME_S)
                case ["souverixctl", "--tls", directory, *arguments]:
                    stolen.admin = str(fleet.directory / directory)
                    output += stolen.ctl(*arguments).out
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
        assert delivered_config(online) == {"owner": "thief"}

        follow_guide(fleet, "security/compromise.md#recover-from-a-stolen-zone", since, zone)

    offline.start()
    root.ctl("create policy global/new --config app:host=new --yes")
    create_policy(thief, "zone-1/late")
    fleet.advance(seconds=2 * RECONNECT_TIME_S)

    assert delivered_config(online) == delivered_config(offline) == {"owner": "operator", "host": "new"}
    assert policy_versions(root, "zone-1").keys() == {"app"}
    assert not policy_versions(thief, "global")
    assert "BUNDLE_KEY_REVOKED" in thief.send_bundle(root, code=8).err
    assert "JOIN_TOKEN_REVOKED" in fleet.ctl("--context", "eve", "auth", "join", token, code=None).err
    assert "compromised CA" in zone.ctl("get nodes", user=thief.admin, code=None).err
    assert not root.attention("CONTROLLER_REVOKED")
    assert "do not use this server" in thief.ctl("get nodes", user=root.admin, code=None).err
    assert "no exposed secrets" in root.ctl("get secrets --exposed").err


def test_replacement_closes_the_item_about_the_revoked_hosts_calls(fleet: Fleet) -> None:
    root, zone = fleet.root, fleet.add_controller("zone")
    theft.revoke(fleet, zone)
    [item] = root.attention("REVOKED_CALLER")
    assert "--replace" in root.ctl(item.next_step.removeprefix("souverixctl ")).out
    assert ">controller revoked<" in console_page(fleet, next_step_link(item, "/").url).text

    theft.rebuild(fleet, zone)
    fleet.advance(seconds=10)

    assert not root.attention("REVOKED_CALLER")


def test_calls_of_a_replaced_host_are_reported_until_they_stop(fleet: Fleet) -> None:
    root, zone = fleet.root, fleet.add_controller("zone")
    fleet.add_node("edge", zone)
    thief = theft.steal(fleet, zone)
    thief.stop()
    theft.revoke(fleet, zone)
    theft.rebuild(fleet, zone)

    thief.start()
    fleet.advance(seconds=RECONNECT_TIME_S)

    [item] = root.attention("REVOKED_CALLER")
    entries = root.ctl(item.next_step.removeprefix("souverixctl ")).out
    assert "controller:zone-control was issued by a compromised CA" in entries
    assert next_step_link(item, "/").url == "/domains/global/audit"
    assert not zone.attention("REVOKED_CALLER"), "the node's old certificate is expected"

    thief.stop()
    fleet.clock.block(seconds=CALLER_TTL_MS / 1000)
    fleet.advance(seconds=10)
    assert not root.attention("REVOKED_CALLER")


def test_a_revocation_explains_why_the_attention_item_counts_fewer_events(fleet: Fleet) -> None:
    root, zone = fleet.root, fleet.add_controller("zone")
    since = theft.mark_time(fleet)
    zone.ctl("create role-binding zone/door --role viewer --member user:eve")
    fleet.advance(seconds=3)

    output = root.ctl("federation revoke-controller zone-control --reason=x --void-since", since)
    fleet.advance(seconds=5)

    [item] = root.attention("EVENTS_DROPPED")
    assert "voided 2 of the events" in item.cause
    assert "3 events invalidated (including any audit entries" in output.out


def test_stolen_region(fleet: Fleet) -> None:
    root = fleet.root
    root.ctl("set domain global --drift-correction correct")
    region = fleet.add_controller("region-1", level="regional")
    zone, site = fleet.add_controller("zone", region), fleet.add_air_gapped_controller("site-1", region)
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

    output = follow_guide(fleet, "security/compromise.md#recover-from-a-stolen-region", since, region, site)

    offline.start()
    root.ctl("create policy global/new --config app:host=new --yes")
    impostor.configure({"parent.addresses": [region.address]})
    fleet.launch(impostor)
    fleet.advance(seconds=20)
    create_policy(zone, "zone/after", durable_at="global")

    assert "door" in output
    assert delivered_config(offline)["host"] == "new"
    assert list_ca_keys(fleet, "global", "zone", "site-1") == ca_keys
    assert not theft.replica_of(impostor).state.authority.records
    assert not policy_versions(thief, "global")
    assert policy_versions(root, "site-1").keys() == {"genuine"}
    assert "BUNDLE_KEY_REVOKED" in thief.send_bundle(site, "--full", code=8).err
    for controller in (zone, site):
        assert not list(theft.replica_of(controller).state.iter_subjects("region-1", "policies"))
        assert "compromised CA" in controller.ctl("get nodes", user=thief.admin, code=None).err
    assert_log_verifies(root)


def test_stolen_root(fleet: Fleet) -> None:
    root = fleet.root
    root.ctl("set domain global --drift-correction correct")
    zone, site = fleet.add_controller("zone"), fleet.add_air_gapped_controller("site-1")
    root.send_bundle(site)
    fleet.use_local_admin(zone)
    offline_nodes = fleet.add_node("at-root"), fleet.add_node("in-zone", zone)
    root.ctl("create policy global/db --node-tag db --secret db:password=- --yes", stdin="hunter2-hunter2")
    for node in offline_nodes:
        node.stop()
    root.back_up().rename(fleet.directory / "global.backup")
    since, ca_keys = theft.mark_time(fleet), list_ca_keys(fleet, "zone", "site-1")
    thief = theft.steal(fleet, root)
    thief.admin = theft.issue_user(fleet, thief, "alice")
    with theft.intercept(zone, thief):
        create_policy(thief, "global/forged")
        fleet.advance(seconds=15)
        assert "policies/forged" in theft.replica_of(zone).state.iter_subjects("global", "policies")
    zone.ctl("create role-binding zone/door --role viewer --member user:eve", user=thief.admin)
    thief.send_bundle(site, "--full")
    create_policy(site, "site-1/genuine")

    output = follow_guide(fleet, "operate/root-recovery.md#recover-from-a-stolen-root", since, root, site)

    root.ctl("create policy global/new --config app:host=new --yes")
    create_policy(thief, "global/late")
    with theft.intercept(zone, thief):
        create_policy(zone, "zone/after")
        fleet.advance(seconds=10)
    for node in offline_nodes:
        node.start()
    fleet.advance(seconds=2 * RECONNECT_TIME_S)
    root.send_bundle(site)

    assert [delivered_config(node)["host"] for node in offline_nodes] == ["new", "new"]
    assert list_ca_keys(fleet, "zone", "site-1") == ca_keys
    assert [*policy_versions(root, "zone"), *policy_versions(root, "site-1")] == ["after", "genuine"]
    assert "BUNDLE_KEY_REVOKED" in thief.send_bundle(site, "--full", code=8).err
    for controller in (zone, site, root):
        subjects = theft.replica_of(controller).state.iter_subjects("global", "policies")
        assert sorted(subjects) == ["policies/db", "policies/new"]
    assert_log_verifies(root)
    assert not policy_versions(thief, "zone")
    for controller in (zone, site, root):
        assert "compromised CA" in controller.ctl("get nodes", user=thief.admin, code=None).err
    assert "door" in output
    assert "password" in output
    assert "do not use this server" in thief.ctl("get nodes", user=root.admin, code=None).err
