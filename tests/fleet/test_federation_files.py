"""One directory declares a federation: `apply` creates it, the controllers join, and `diff` shows that it matches."""

import time
from pathlib import Path

import yaml

from souverix.cli.exit_codes import ExitCode
from souverix.v1 import authority_pb2, controller_pb2, domain_pb2
from tests.fleet.console import console_page
from tests.fleet.fleet import Controller, Fleet
from tests.fleet.replication import open_conflicts
from tests.fleet.runtime import Output

EXAMPLE = Path(__file__).parents[2] / "deploy/examples/federation"
KEPT = ExitCode.MANUAL_CHANGE
JOIN_COMMAND = "souverixctl create token global --child zone"


def apply_zone(fleet: Fleet, controller: str, *options: str, name: str = "a", code: int = 0, user: str = "") -> Output:
    """Applies the file of the domain `zone`, given the YAML of its `controller` block and its display name."""
    file = fleet.directory / "zone.yaml"
    spec = f"{{parent: global, displayName: {name}}}"
    file.write_text(f"owner: team\n---\ndomain:\n  name: zone\n  spec: {spec}\n  controller: {controller}\n")
    return fleet.root.ctl("apply --yes -f", file, *options, code=code, user=user)


def read_zone(fleet: Fleet) -> domain_pb2.Domain:
    domain: domain_pb2.Domain = fleet.root.api.GetDomain(domain_pb2.GetDomainRequest(name="domains/zone")).domain
    return domain


def read_versions(root: Controller) -> list[tuple[str, str]]:
    """Returns the etags of every domain's spec and authority record."""
    domains = root.api.ListDomains(domain_pb2.ListDomainsRequest()).domains
    return [(domain.etag, domain.authority.etag) for domain in domains]


def test_the_example_federation_is_applied_and_joined(fleet: Fleet) -> None:
    root = fleet.root
    root.ctl("apply --yes -f", EXAMPLE)
    root.ctl("diff --prune -f", EXAMPLE)
    assert root.ctl("federation status").out.count("waiting for its controller") == 6

    region_a, region_b = fleet.add_controller("region-a"), fleet.add_controller("region-b")
    zones = [fleet.add_controller(zone, region_a) for zone in ("edge-zone-a1", "edge-zone-a2")]
    zones.append(fleet.add_controller("edge-zone-c"))
    island = Controller(fleet, "edge-zone-b1", region_b)
    island.admin = "ida"
    island.join_by_files(region_b.create_token("--child", island.name))
    fleet.partition(island)
    fleet.launch(island)
    region_b.send_bundle(island)

    versions = read_versions(root)
    assert "no changes" in root.ctl("apply --prune --yes -f", EXAMPLE).err
    assert read_versions(root) == versions

    joined_s = time.time()
    for source, target in ((island, region_b), (region_b, island)) * 2:
        fleet.advance(seconds=18)
        source.send_bundle(target)
    fleet.advance(seconds=5)

    assert "no changes" in root.ctl("diff --prune -f", EXAMPLE).err
    assert "waiting for its controller" not in root.ctl("federation status").out
    assert not open_conflicts(root)
    assert island.node_ids(domain=island.name) == ["b1-gw-1"]
    for child in (region_a, region_b, *zones, island):
        parent = child.upstream
        assert isinstance(parent, Controller)
        controllers = parent.api.ListControllers(controller_pb2.ListControllersRequest()).controllers
        [verification] = [controller.verification for controller in controllers if controller.id == child.id]
        assert verification.verify_time.seconds >= int(joined_s), child.name
        assert not parent.attention("STATE_MISMATCH")


def test_a_domain_that_was_declared_without_a_controller_can_get_one(fleet: Fleet) -> None:
    file = fleet.directory / "plain.yaml"
    file.write_text("domain: {name: domains/zone, spec: {parent: global, kind: DOMAIN_KIND_EDGE_ZONE}}")
    fleet.root.ctl("apply --yes -f", file)
    assert JOIN_COMMAND in apply_zone(fleet, "{}", code=ExitCode.FAILED).err

    fleet.add_controller("zone")

    assert "zone-control" in fleet.root.ctl("get authority zone").out
    fleet.root.ctl("diff -f", file)
    apply_zone(fleet, "{autonomy: {}}")  # The join is not a manual change.


def test_diff_notices_settings_that_changed_after_an_export(fleet: Fleet) -> None:
    ctl, files = fleet.root.ctl, fleet.directory / "files"
    fleet.add_controller("zone")
    ctl("set authority zone --autonomy isolated --sync opportunistic --sync-frequency 1h")
    ctl("export", files)
    assert yaml.safe_load((files / "zone/domain.yaml").read_text())["domain"]["controller"] == {
        "autonomy": {"canOperateIsolated": True},
        "level": "AUTHORITY_LEVEL_LOCAL",
        "sync": {"frequency": "3600s", "mode": "SYNC_MODE_OPPORTUNISTIC"},
    }
    ctl("diff -f", files)

    ctl("set authority zone --autonomy isolated,versions --sync continuous")

    assert sorted(ctl("diff -f", files, code=ExitCode.DIFFERENT).out.splitlines()) == [
        "    controller.autonomy.canDeployVersions: true → false",
        '    controller.sync.frequency: none → "3600s"',
        '    controller.sync.mode: "SYNC_MODE_CONTINUOUS" → "SYNC_MODE_OPPORTUNISTIC"',
        "~ domain zone",
    ]
    assert "1 change applied" in ctl("apply --yes -f", files).err
    ctl("diff -f", files)


def test_omitted_settings_match_their_defaults(fleet: Fleet) -> None:
    file = fleet.directory / "domains.yaml"
    blocks = [{}, {"sync": {}}, {"sync": {"frequency": "60s"}}, {"autonomy": {}}]
    documents = [
        {"domain": {"name": f"d{number}-{kind}", "spec": {"parent": "global", "kind": kind}, "controller": block}}
        for number, block in enumerate(blocks)
        for kind in (domain_pb2.DOMAIN_KIND_REGION, domain_pb2.DOMAIN_KIND_AIR_GAP_ISLAND)
    ]
    file.write_text(yaml.safe_dump_all(documents))

    fleet.root.ctl("apply --yes -f", file)

    fleet.root.ctl("diff -f", file)


def test_a_manual_setting_is_kept_across_a_join_and_transfers(fleet: Fleet) -> None:
    ctl = fleet.root.ctl
    isolated, none = "{autonomy: {canOperateIsolated: true}}", "{autonomy: {}}"
    apply_zone(fleet, isolated)
    ctl("set authority zone --autonomy none --reason audit")
    fleet.add_controller("zone")
    ctl("federation transfer-authority zone --to global-control --wait")

    rejection = apply_zone(fleet, isolated, code=KEPT).err
    assert "controller.autonomy.canOperateIsolated was changed manually by user:alice" in rejection
    assert "(audit)" in rejection
    apply_zone(fleet, "{sync: {frequency: 2s}}", name="b")
    assert (read_zone(fleet).spec.display_name, read_zone(fleet).controller.sync.frequency.seconds) == ("b", 2)
    apply_zone(fleet, isolated, code=KEPT)

    assert "no changes" in apply_zone(fleet, none, name="b").err
    assert not read_zone(fleet).apply_status.manual_changes
    apply_zone(fleet, isolated)

    ctl("set authority zone --autonomy full")
    assert "taking over" in apply_zone(fleet, none, "--take-over").err
    assert read_zone(fleet).controller.autonomy == authority_pb2.Autonomy()


def test_settings_need_a_role_in_the_parent_domain(fleet: Fleet) -> None:
    apply_zone(fleet, "{autonomy: {}}")
    zoe = fleet.add_user("zoe", "domain-admin", "zone")

    rejection = apply_zone(fleet, "{autonomy: {canDeployVersions: true}}", name="b", user=zoe, code=ExitCode.FAILED)

    assert "PERMISSION_DENIED" in rejection.err
    assert read_zone(fleet).spec.display_name == "a"
    apply_zone(fleet, "{autonomy: {}}", name="b", user=zoe)


def test_limits_can_name_children_that_the_same_apply_creates(fleet: Fleet) -> None:
    file = fleet.directory / "limits.yaml"
    specs = {
        "global": {"childLimits": [{"domain": "region", "eventsPerDay": 20_000}]},
        "region": {
            "parent": "global",
            "childLimits": [{"domain": "zone", "eventsPerDay": 10_000}, {"eventsPerDay": 5_000}],
        },
        "zone": {"parent": "region"},
    }
    file.write_text(yaml.safe_dump_all({"domain": {"name": name, "spec": spec}} for name, spec in specs.items()))

    assert "3 changes applied" in fleet.root.ctl("apply --yes -f", file).err

    fleet.root.ctl("diff -f", file)
    file.write_text(file.read_text().replace("domain: zone", "domain: typo"))
    assert "not a direct child" in fleet.root.ctl("apply --yes -f", file, code=ExitCode.USAGE).err


def test_a_waiting_domain_is_not_pruned(fleet: Fleet) -> None:
    apply_zone(fleet, "{}")
    file = fleet.directory / "rest.yaml"
    file.write_text("owner: team\n---\ndomain: {name: global}")

    rejection = fleet.root.ctl("apply --prune --yes -f", file, code=ExitCode.FAILED).err

    assert "domain zone awaits its controller" in rejection
    assert "federation retire zone" in rejection


def test_a_waiting_domain_is_shown_with_its_next_step(fleet: Fleet) -> None:
    ctl = fleet.root.ctl
    assert JOIN_COMMAND in ctl("create domain zone --parent global --with-controller").err
    ctl("create domain ship --parent global --level autonomous --autonomy none --sync periodic --sync-frequency 1h")
    assert "waiting" not in ctl("create domain rack --parent global").err
    fleet.advance(seconds=60)

    assert "none      periodic 1h  waiting for its controller" in ctl("get authority ship").out
    assert ctl("get domains").out.count("waiting for its controller") == 2
    texts = [console_page(fleet, "/domains/zone").text]
    for command in ("describe domain zone", "get authority zone", "federation status"):
        output = ctl(command)
        texts.append(output.out + output.err)
    for text in texts:
        assert "waiting for its controller" in text
        assert JOIN_COMMAND in text
        assert "unreachable" not in text
    assert "waiting for its controller" in console_page(fleet, "/domains/global?selected=domains/zone").text
    page = console_page(fleet, "/domains/global/domains").text
    assert "delete-domain?name=domains%2Frack" in page
    assert "delete-domain?name=domains%2Fzone" not in page


def test_a_policy_in_a_new_domain_leaves_no_plan_unknown(fleet: Fleet) -> None:
    file, spec = fleet.directory / "fleet.yaml", {"components": {"app": {"configuration": {"port": 1}}}}
    policies = [{"policy": {"name": name, "spec": spec}} for name in ("area/base", "global/base")]
    file.write_text(yaml.safe_dump_all([{"domain": {"name": "area", "spec": {"parent": "global"}}}, *policies]))

    output = fleet.root.ctl("apply --yes -f", file).out

    assert output.count("plan: changes no nodes yet, because the domain is new") == 1
    assert "unknown" not in output
