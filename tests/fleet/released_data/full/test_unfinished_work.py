"""This build finishes the work that each release has left in progress. See `recording/unfinished.py`."""

import shutil

from controller.config.file import load_config
from souverix.node.main import main as souverix_node
from souverix.trust.documents import sha256_digest
from souverix.v1 import payload_pb2
from tests.fleet.fleet import RECONNECT_TIME_S, serve_agent
from tests.fleet.node_config import delivered_config
from tests.fleet.released_data.full.checks import count_script_runs, get_rollout_state
from tests.fleet.released_data.full.federation import SECRET, Federation
from tests.fleet.released_data.full.recording.unfinished import TRANSIT, UNSENT_REPORT_COUNT
from tests.fleet.replication import assert_log_verifies, audit_entries, open_conflicts, policy_versions
from tests.fleet.runtime import Host, run_command
from tests.support.stored_reports import last_buffered_report, last_logged_report


def test_rollouts_and_jobs_complete_on_both_sides_of_the_air_gap(federation: Federation) -> None:
    region, island, nodes = federation["region"], federation["island"], ("oslo-a", "oslo-b", "pump")
    federation.start("region", "zone", "island")
    for site in (region, island):
        site.ctl("bundle import", federation.directory / TRANSIT / f"to-{site.name}.svxb")
    assert region.node("offshore").domain == "island"
    assert "carried" in policy_versions(island, "region")

    def get_states() -> set[str]:
        return {get_rollout_state(region, "policy", "region/app"), get_rollout_state(region, "job", "region/survey")}

    def is_complete() -> bool:
        region.send_bundle(island)
        island.send_bundle(region)
        return (
            federation.applications["pump"].version == "3"
            and get_states() == {"COMPLETED"}
            and count_script_runs(federation, "pump") == [1]
        )

    assert get_states() == {"RUNNING"}
    assert sorted(federation.applications[node].version for node in nodes) == ["2", "2", "3"]
    federation.start(*nodes)
    federation.wait_until(is_complete, "the rollout and the job", timeout_s=600, step_s=40)

    assert [federation.applications[node].version for node in nodes] == ["3", "3", "3"]
    assert count_script_runs(federation, *nodes) == [1, 1, 1]
    assert not federation.restarts


def test_backlogs_arrive_and_a_queued_command_runs_once(federation: Federation) -> None:
    zone, relay = federation["zone"], federation.nodes["relay"]
    logged = {node: last_logged_report(zone.data_dir, node) for node in ("kiosk", "remote")}
    buffered = last_buffered_report(relay.data_dir, "remote")
    assert buffered >= logged["remote"] + UNSENT_REPORT_COUNT
    for node in ("kiosk", "relay"):
        federation.fleet.heal(federation.nodes[node])

    # `remote` stays stopped, so only the relay can deliver its reports.
    federation.start("zone", "relay", "kiosk", "offline")
    federation.wait(15)
    federation.nodes["offline"].restart()
    federation.wait(15)

    # `last_logged_report` fails at a gap in the report numbers.
    assert last_logged_report(zone.data_dir, "kiosk") >= logged["kiosk"] + UNSENT_REPORT_COUNT
    assert last_logged_report(zone.data_dir, "remote") == buffered
    # The script on `kiosk` ran during the recording.
    assert count_script_runs(federation, "offline", "kiosk") == [1, 0]
    federation.start("remote")
    zone.ctl("command ping remote --wait")


def test_a_conflict_is_resolved_and_hosts_join(federation: Federation) -> None:
    region, zone, transit = federation["region"], federation["zone"], federation.directory / TRANSIT
    federation.start("global", "region", "zone")

    [conflict] = open_conflicts(zone)
    zone.ctl("set conflict --keep-both --yes", conflict.name.removeprefix("conflicts/"))
    node = Host("newcomer", federation.directory / "newcomer", serve_agent, zone)
    files = ("--config", node.settings_file, "--state-dir", node.data_dir)
    run_command(souverix_node, ("join", "--token-file", transit / "newcomer.token", *files))
    federation.fleet.launch(node)
    latecomer = federation["latecomer"]
    latecomer.admin = "latecomer-admin"
    join_files = ("--token-file", transit / "latecomer.token", "--answer", transit / "latecomer.answer")
    latecomer.install("join", *join_files, "--admin", latecomer.admin)
    latecomer.issue_admin_certificate()
    federation.start("latecomer")
    federation.root.send_bundle(latecomer)
    latecomer.admin = federation.root.admin
    federation.wait(15)

    assert not open_conflicts(region)
    assert region.node("kiosk").spec.labels == {"owner": "noc", "shelf": "2"}
    assert region.node_ids("tags:new AND mode = LIVE") == ["newcomer"]
    assert "base" in policy_versions(latecomer, "global")


def test_a_federation_that_has_never_run_admits_its_first_user(federation: Federation) -> None:
    federation.start("other")
    token_file = federation.directory / TRANSIT / "first-user.token"

    federation.fleet.ctl("--context=other", "auth", "join", token_file.read_text().strip())

    assert "user:alice" in federation.fleet.ctl("--context=other", "auth", "whoami").out


def test_deliveries_resume_and_users_keep_their_access(federation: Federation) -> None:
    fleet, root, receivers = federation.fleet, federation.root, federation.receivers
    alert_count, delivered_ids = len(receivers.alerts), set(receivers.audit_entry_ids)
    delivered_count = len(receivers.audit_entry_ids)
    federation.start("global", "desk")
    root.ctl("set policy global/base --config base:port=5062 --yes")
    federation.wait(RECONNECT_TIME_S)

    entries = root.ctl("get audit --limit 0 -o json").json["entries"]
    all_ids = {"{domain}/{controller}/{incarnation}/{sequence}".format(**entry) for entry in entries}
    assert sorted(receivers.audit_entry_ids[delivered_count:]) == sorted(all_ids - delivered_ids)
    assert 0 < alert_count < len(receivers.alerts)
    open_items: set[str] = set()
    for kind, item in receivers.alerts:
        assert (item in open_items) == (kind != "attention.started"), f"{kind} of {item}"
        open_items = open_items - {item} if kind == "attention.ended" else open_items | {item}

    assert "carol" in str(audit_entries(root, "certificate.issued"))
    assert "desk" in fleet.ctl("get", "nodes").out
    assert "user:bob" in fleet.ctl("--context=bob", "auth", "whoami").out
    assert "revoked" in fleet.ctl("--context=mallory", "get", "nodes", code=5).err
    desk = federation.nodes["desk"]
    assert delivered_config(desk, "base") == {"port": 5062, "password": SECRET}
    assert delivered_config(desk, "till") == {"pin": SECRET}


def test_the_backup_is_restored_with_its_pruned_history(federation: Federation) -> None:
    root, transit = federation.root, federation.directory / TRANSIT
    shutil.rmtree(root.data_dir)
    key_file = federation.fleet.offline_dir / "backup-key.txt"

    output = root.run("restore", transit / "global.tar.age", "--config", root.settings_file, "--key-file", key_file)
    federation.start("global")

    assert "not restored" not in output.out
    assert {"desk", "oslo-a", "pump", "harbor-1"} <= set(root.node_ids())
    digest = root.ctl("get artifact global/tool -o json").json["artifact"]["spec"]["digest"]
    chunks = root.api.DownloadPayload(payload_pb2.DownloadPayloadRequest(digest=digest))
    assert sha256_digest(b"".join(chunk.data for chunk in chunks)) == digest
    assert "obsolete" in root.ctl("get audit --action DeletePolicy -o json").out
    assert_log_verifies(root)


def test_archived_history_and_the_audit_export_verify(federation: Federation) -> None:
    root = federation.root
    for host in ("global", "region"):
        federation.start(host)
        federation[host].ctl("audit verify")
        assert_log_verifies(federation[host])

    root_key = load_config(root.settings_file).trust.root_public_key
    root.ctl("audit verify --file", federation.directory / TRANSIT / "audit.svxb", "--root-key", root_key)
