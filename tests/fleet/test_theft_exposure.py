"""A revocation reports what the stolen disk exposed, until the secrets are changed."""

import sys
from unittest import mock

import pytest

from controller.eventlog.archive.archived_log import ArchivedLog
from controller.eventlog.port import Leadership
from controller.features.attention.conditions import item_id
from controller.features.attention.feed import SLOW_PROBE_INTERVAL_S
from controller.fleet.secret_history import SecretScan
from controller.pki.signing import Ed25519Signer
from controller.replica.pruning_worker import PruningJob, run_job
from controller.replica.retention import ArchivePruner
from federation.events.aspects import ATTENTION_MARK
from souverix.v1 import attention_pb2, authority_pb2, domain_pb2
from tests.fleet import theft
from tests.fleet.fleet import Controller, Fleet
from tests.fleet.standbys import fail_over_to_standby, share_logs_between_replicas


@pytest.fixture
def zone(fleet: Fleet) -> Controller:
    return fleet.add_controller("zone")


def write_secret(at: Controller, verb: str, policy: str) -> str:
    return at.ctl(f"{verb} policy {policy} --yes --secret app:password=-", stdin="hunter2").err


def list_items(fleet: Fleet) -> list[attention_pb2.AttentionItem]:
    fleet.advance(seconds=SLOW_PROBE_INTERVAL_S + 2)
    return sorted(fleet.root.attention("SECRETS_EXPOSED"), key=lambda item: item.domain)


def acknowledge_old_values(fleet: Fleet) -> None:
    """Confirms that the replaced values are disabled, which must close all items."""
    items = list_items(fleet)
    assert items
    for item in items:
        fleet.root.ctl(f"set attention {item.id} --state acknowledged --reason disabled")
    assert not list_items(fleet)


def list_exposed(at: Controller, user: str = "") -> set[str]:
    secrets = at.ctl("get secrets --exposed -o json", user=user).json.get("secrets", [])
    return {secret["resource"].rpartition("/")[2] for secret in secrets}


def test_a_revocation_lists_removed_secrets_until_they_are_acknowledged(fleet: Fleet) -> None:
    root = fleet.root
    write_secret(root, "create", "global/billing")
    ciphertext = theft.read_ciphertext(root, "global/billing")
    write_secret(root, "set", "global/billing")
    root.ctl("delete policy global/billing --yes")
    root.ctl("create node till")
    root.ctl("set desired-state till --config", f"app:password={ciphertext}")
    zone = fleet.add_controller("zone")
    fleet.advance(seconds=10)
    assert theft.decrypt(zone, ciphertext) == "hunter2"
    assert not list_exposed(root)

    report = root.ctl("federation revoke-controller zone-control --reason stolen").err

    assert "policies/billing (2 removed values)" in report
    assert "nodes/till\n" in report
    assert "user names and roles" in report
    in_use, removed = list_items(fleet)
    assert "till" in in_use.cause
    assert "billing" in removed.cause
    command = f"set attention {in_use.id} --state acknowledged --reason later"
    assert "until the problem is fixed" in root.ctl(command, code=None).err

    root.ctl(f"set attention {removed.id} --state acknowledged --reason disabled")
    root.ctl("set desired-state till --config app:password=none")
    [removed] = list_items(fleet)
    assert "and 1 more" in removed.cause

    root.ctl(f"set attention {removed.id} --state acknowledged --reason disabled")
    assert not list_items(fleet)
    assert not root.attention("SECRETS_EXPOSED", states=["ATTENTION_STATE_ACKNOWLEDGED"])


def test_items_stay_until_the_secrets_are_changed(fleet: Fleet, zone: Controller) -> None:
    root, sibling = fleet.root, fleet.add_controller("sibling")
    viewer = fleet.add_user("vera", "viewer", "zone")
    for policy in ("global/base", "zone/local", "sibling/other"):
        write_secret(root, "create", policy)
    ciphertext = theft.read_ciphertext(root, "global/base")
    theft.revoke(fleet, zone)
    write_secret(root, "create", "global/later")
    theft.rebuild(fleet, zone)
    root.stop()
    root.start()

    assert [item.domain for item in list_items(fleet)] == ["global", "zone"]
    assert list_exposed(root) == {"base", "local"}
    assert list_exposed(root, viewer) == {"local"}
    assert [item.domain for item in zone.attention("SECRETS_EXPOSED")] == ["zone"]
    assert not sibling.attention("SECRETS_EXPOSED")

    write_secret(root, "set", "global/base")
    write_secret(root, "set", "zone/local")
    # A retirement replaces the root's key again, but exposes nothing.
    root.ctl("federation retire sibling --reason closed --force --yes")
    assert not list_exposed(root)
    # The new ciphertexts hide the same password, which no controller can rule out.
    assert ["may still be valid" in item.cause for item in list_items(fleet)] == [True, True]
    acknowledge_old_values(fleet)

    root.ctl("set policy global/base --yes --config", f"app:password={ciphertext}")
    assert list_exposed(root) == {"base"}

    theft.revoke(fleet, zone)
    assert list_exposed(root) == {"base", "later", "local"}


def test_secrets_are_scanned_again_only_after_a_change(fleet: Fleet, zone: Controller) -> None:
    write_secret(fleet.root, "create", "global/base")
    fleet.add_node("edge", fleet.root)
    theft.revoke(fleet, zone)
    [item] = list_items(fleet)

    with mock.patch("controller.features.attention.probes.secrets.SecretScan", wraps=SecretScan) as scan:
        assert [item.id for item in list_items(fleet)] == [item.id]
        scan.assert_not_called()

        fleet.root.ctl("delete policy global/base --yes")
        assert "were removed" in list_items(fleet)[0].cause
        scan.assert_called()


def test_a_stolen_region_exposes_its_zones_secrets(fleet: Fleet) -> None:
    root, region = fleet.root, fleet.add_controller("region", level="regional")
    zone = fleet.add_controller("zone", region)
    write_secret(root, "create", "zone/local")
    theft.revoke(fleet, region)
    theft.rebuild(fleet, region)
    assert [item.domain for item in list_items(fleet)] == ["zone"]

    write_secret(zone, "set", "zone/local")

    acknowledge_old_values(fleet)


def test_a_restore_keeps_the_exposure_of_an_air_gapped_site(fleet: Fleet) -> None:
    root, site = fleet.root, fleet.add_air_gapped_controller("site")
    for policy in ("global/changed", "global/unchanged"):
        write_secret(root, "create", policy)
    theft.revoke(fleet, site)
    write_secret(root, "set", "global/changed")

    root.restore(root.back_up())
    root.confirm_membership()

    assert len(list_items(fleet)) == 2
    assert list_exposed(root) == {"unchanged"}


def test_a_failover_keeps_the_items_and_their_acknowledgement(
    fleet: Fleet, zone: Controller, monkeypatch: pytest.MonkeyPatch
) -> None:
    share_logs_between_replicas(monkeypatch)
    root = fleet.root
    for policy in ("global/base", "global/gone"):
        write_secret(root, "create", policy)
    root.ctl("delete policy global/gone --yes")
    with fail_over_to_standby(root):
        theft.revoke(fleet, zone)
        in_use, removed = list_items(fleet)
        root.ctl(f"set attention {removed.id} --state acknowledged --reason disabled")

    assert [item.id for item in list_items(fleet)] == [in_use.id]
    write_secret(root, "set", "global/base")
    acknowledge_old_values(fleet)


@pytest.mark.parametrize("is_replaced", [False, True])
def test_the_item_returns_with_a_revocation_that_the_backup_lacks(
    fleet: Fleet, zone: Controller, is_replaced: bool
) -> None:
    root = fleet.root
    fleet.add_controller("sibling")
    for policy in ("global/changed", "global/unchanged"):
        write_secret(root, "create", policy)
    backup = root.back_up()
    theft.revoke(fleet, zone)
    if is_replaced:
        theft.rebuild(fleet, zone)
    write_secret(root, "set", "global/changed")
    before = [item.id for item in list_items(fleet)]

    root.restore(backup)

    assert [item.id for item in list_items(fleet)] == before
    root.confirm_membership(*["--admit=zone-control"] * is_replaced)
    fleet.advance(seconds=5)
    assert list_exposed(root) == {"unchanged"}
    write_secret(root, "set", "global/unchanged")
    acknowledge_old_values(fleet)


def prune_log(fleet: Fleet, at: Controller, patch: pytest.MonkeyPatch) -> None:
    """Archives a controller's log as one segment, and prunes it as if all history had expired."""
    replica = theft.replica_of(at)
    log = replica.log
    assert isinstance(log, ArchivedLog)

    async def run_worker(_module: str, stdin: bytes) -> int:
        return run_job(PruningJob.from_json(stdin))

    async def prune() -> None:
        segment = await log.archive_next()
        assert segment is not None
        await log.trim(Leadership(replica.journal().fencing_token), segment)
        assert await ArchivePruner(replica, log, replica.config.history).prune_next(sys.maxsize)

    patch.setattr("controller.eventlog.archive.archived_log.SEGMENT_COMMITS", replica.state.next_offset - 1)
    patch.setattr("controller.replica.retention.SEGMENTS_PER_JOB", 1)
    patch.setattr("controller.replica.retention.run_module", run_worker)
    fleet.clock.run(prune())


def test_a_state_rebuilt_from_a_pruned_log_has_the_same_items(
    fleet: Fleet, zone: Controller, monkeypatch: pytest.MonkeyPatch
) -> None:
    root = fleet.root
    write_secret(root, "create", "global/base")
    ciphertext = theft.read_ciphertext(root, "global/base")
    root.ctl("create node till")
    for value in (ciphertext, "none"):
        root.ctl("set desired-state till --config", f"app:password={value}")
    theft.revoke(fleet, zone)
    before = [item.id for item in list_items(fleet)]
    assert len(before) == 2
    events = "get event-log --domain global --limit 0"
    event_count = root.ctl(events).out.count("nodes/till")

    prune_log(fleet, root, monkeypatch)
    root.restore(root.back_up())

    assert root.ctl(events).out.count("nodes/till") < event_count
    assert [item.id for item in list_items(fleet)] == before
    assert list_exposed(root) == {"base", "till"}


def test_a_replaced_root_exposes_the_secrets_of_every_domain(fleet: Fleet, zone: Controller) -> None:
    root = fleet.root
    for policy in ("global/base", "zone/local"):
        write_secret(root, "create", policy)

    theft.replace_root(fleet, root.back_up())
    root.confirm_membership()

    assert [item.domain for item in list_items(fleet)] == ["global", zone.name]
    for policy in ("global/base", "zone/local"):
        write_secret(root, "set", policy)
    acknowledge_old_values(fleet)


def test_a_moved_site_exposes_its_former_domains_secrets(fleet: Fleet, zone: Controller) -> None:
    root = fleet.root
    fleet.add_controller("region", level="regional")
    write_secret(zone, "create", "zone/local")
    zone.ctl("delete policy zone/local --yes")
    root.ctl("federation move zone --new-parent region --as moved --yes")
    fleet.advance(seconds=10)
    assert not list_exposed(root)

    report = root.ctl("federation revoke-controller moved-control --reason stolen").err

    assert "domains/moved/policies/local" in report
    assert [item.domain for item in list_items(fleet)] == ["moved"]


def test_a_thief_cannot_acknowledge_the_item_in_advance(fleet: Fleet, zone: Controller) -> None:
    write_secret(zone, "create", "zone/local")
    zone.ctl("delete policy zone/local --yes")
    mark = attention_pb2.AttentionMark(state="ATTENTION_STATE_ACKNOWLEDGED")
    # The thief can predict the item's ID.
    with (
        mock.patch("controller.features.attention.probes.secrets.item_id", return_value="0" * 16),
        mock.patch(
            "controller.features.attention.queue.item_id",
            lambda cause: "0" * 16 if cause.kind.name == "secrets-exposed" else item_id(cause),
        ),
    ):
        subject = f"attention/{'0' * 16}"
        theft.commit(
            fleet, zone, lambda draft: draft.write("zone", subject, ATTENTION_MARK, mark, principal="user:alice")
        )
        theft.revoke(fleet, zone)

        assert [item.name for item in list_items(fleet)] == [subject]


def test_a_retired_zones_secrets_are_reported_in_its_parent(fleet: Fleet, zone: Controller) -> None:
    write_secret(fleet.root, "create", "zone/local")
    theft.revoke(fleet, zone)

    fleet.root.ctl("federation retire zone --reason stolen --force --yes")

    [item] = list_items(fleet)
    assert item.domain == "global"
    assert "domains/zone/policies/local" in fleet.root.ctl(item.next_step.removeprefix("souverixctl ")).out


def test_only_a_domain_with_child_controllers_causes_a_warning(fleet: Fleet, zone: Controller) -> None:
    root = fleet.root
    for domain, has_children in ((zone.name, False), ("global", True)):
        file = fleet.directory / "node.yaml"
        file.write_text(f"node: {{name: of-{domain}, domain: {domain}}}")
        for notes in (
            root.ctl("apply --yes -f", file).err,
            write_secret(root, "create", f"{domain}/base"),
            root.ctl(f"create node in-{domain} --domain {domain}").err,
            root.ctl(f"create token {domain}").err,
        ):
            assert ("use a leaf domain" in notes) == has_children
    assert "use a leaf domain" in root.ctl("set placement in-zone --domain global").err


def test_new_domains_inherit_their_parents_autonomy(fleet: Fleet) -> None:
    region = fleet.add_controller("region", level="regional")
    fleet.root.ctl("set authority region --autonomy isolated")
    fleet.advance(seconds=2)

    fleet.add_controller("joined", region)
    region.ctl("create domain created --parent region --kind edge-zone")
    public_key = Ed25519Signer.generate().public_key
    region.api.RegisterChild(
        domain_pb2.RegisterChildRequest(domain_id="registered", spec={"parent": "region"}, public_key=public_key)
    )

    for name in ("joined", "created", "registered"):
        domain = region.api.GetDomain(domain_pb2.GetDomainRequest(name=f"domains/{name}")).domain
        assert domain.authority.record.autonomy == authority_pb2.Autonomy(can_operate_isolated=True)


def test_a_node_that_never_reaches_the_rebuilt_zone_is_not_live(fleet: Fleet, zone: Controller) -> None:
    node = fleet.add_node("edge", zone)
    fleet.advance(seconds=10)
    assert "LIVE" in fleet.root.ctl("get nodes").out
    fleet.partition(zone)
    node.stop()
    zone.stop()
    fleet.heal(zone)

    theft.rebuild(fleet, zone)
    fleet.advance(seconds=120)

    for controller in (fleet.root, zone):
        assert "LIVE" not in controller.ctl("get nodes").out
