"""Leaves work in progress for a later build to finish."""

import shutil

from tests.fleet.fleet import ADMIN, RECONNECT_TIME_S, Controller
from tests.fleet.released_data.full.federation import SCRIPT, Federation
from tests.fleet.released_data.full.recording.history import archive_log
from tests.fleet.replication import open_conflicts

#: The directory for the files that users carry between hosts.
TRANSIT = "transit"
UNSENT_REPORT_COUNT = 3


def open_a_conflict(federation: Federation) -> None:
    """Edits a node on both sides of a partition, while the region is the zone's master-of-record."""
    fleet, region, zone = federation.fleet, federation["region"], federation["zone"]
    region.ctl("federation transfer-authority zone --reason drill --wait --to", region.id)
    region.ctl("set authority zone --autonomy isolated,policies")
    federation.wait(3)
    fleet.partition(zone)
    region.ctl("label node kiosk owner=noc")
    federation.wait(30)
    zone.ctl("label node kiosk shelf=2")
    fleet.heal(zone)
    federation.wait(RECONNECT_TIME_S)
    region.ctl("federation transfer-authority zone --reason 'drill is over' --wait --to", zone.id)
    assert open_conflicts(zone)


def archive_history(federation: Federation) -> None:
    """Gives the root a complete segment after its pruned one, and the region its first."""
    for name in ("global", "region"):
        archive_log(federation, federation[name], prunes=False)


def queue_commands(federation: Federation) -> None:
    """Stops nodes on both backends, and queues a script for each. The zone's `offline` also gets an update."""
    root, nodes = federation.root, ("offline", "east-1", "harbor-1", "quarry-1")
    federation.stop(*nodes)
    for node in nodes:
        root.ctl(f"command run-script {node} --script {SCRIPT} --ttl 1d")
    root.ctl("create policy east/app --version app=2 --max-unavailable 1 --soak-time 10s --node-timeout 1h --yes")


def start_rollouts(federation: Federation) -> None:
    """Leaves a policy's rollout in the soak of its first node, and a job that waits for that rollout."""
    region = federation["region"]
    region.ctl("set policy region/app --version app=3 --soak-time 1m --yes")
    region.ctl(
        f"create job region/survey --action 'run-script {SCRIPT}' --read-only --filter tags:app",
        *("--max-unavailable=1", "--soak-time=10s", "--ttl=1d", "--yes"),
    )
    federation.wait(20)


def build_backlogs(federation: Federation) -> None:
    """Leaves reports with an agent and with the relay, and alerts and audit entries with the root."""
    fleet, nodes = federation.fleet, federation.nodes
    federation.receivers.is_online = False
    fleet.partition(nodes["kiosk"])
    fleet.partition(nodes["relay"])
    fleet.record_reports(nodes["kiosk"], nodes["remote"], count=UNSENT_REPORT_COUNT)
    federation.root.ctl("set lifecycle spare quarantine --reason suspicious --exit-condition inspected")
    federation.wait(15)
    item = federation.root.ctl("get attention -o json").json["items"][0]
    federation.root.ctl("set attention", item["id"], "--state=acknowledged", "--reason=known")


def write_files_in_transit(federation: Federation) -> None:
    """Writes an unused join token, a bundle in each direction, an audit export and a backup."""
    root, region, island = federation.root, federation["region"], federation["island"]
    transit = federation.directory / TRANSIT
    transit.mkdir()
    federation["zone"].ctl("create token zone --node newcomer --tag new --out", transit / "newcomer.token")
    island.ctl("create node offshore --kind gateway")
    region.ctl("create policy region/carried --config carried:by=hand --yes")
    for exporter, importer in ((region, island), (island, region)):
        [bundle] = exporter.export_bundle(importer)
        bundle.rename(transit / f"to-{importer.name}.svxb")
    federation["zone"].ctl("audit export --out", transit / "audit.svxb")
    root.back_up().rename(transit / "global.tar.age")
    for pattern in ("backup-*", "bundle-*", "join-*"):
        for used in federation.directory.glob(pattern):
            shutil.rmtree(used)


def begin_installations(federation: Federation) -> None:
    """Leaves a join by files before its last step, and a separate federation whose root has never started."""
    fleet, root, transit = federation.fleet, federation.root, federation.directory / TRANSIT
    token, request = transit / "latecomer.token", transit / "latecomer.request"
    root.ctl("create token global --child latecomer --out", token)
    latecomer = federation.controllers["latecomer"] = Controller(fleet, "latecomer", root)
    latecomer.install("join", "--token-file", token, "--request-out", request)
    root.ctl("pki admit", request, "--out", transit / "latecomer.answer")

    other = federation.controllers["other"] = Controller(fleet, "other", None)
    offline = f"--offline-dir={other.directory / 'offline'}"
    token_text = other.install("init", "other", "--trust-domain=other.example", f"--admin={ADMIN}", offline).out
    (transit / "first-user.token").write_text(token_text)


def issue_a_user_offline(federation: Federation) -> None:
    """Issues a certificate while the root is stopped, so that its audit entry is still to be written."""
    root = federation.root
    root.stop()
    root.run("issue-user", "carol", "--config", root.settings_file, "--out", federation.fleet.credentials_of("carol"))
