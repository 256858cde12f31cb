"""A fleet whose every change is recorded as ground truth, with the actions of its operators and its faults.

global ─┬─ region ─┬─ zone-a
        └─ zone-b  └─ island (air-gapped)
"""

import shutil
import tempfile
import time
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import NamedTuple

import grpc
import pytest

from souverix.cli.exit_codes import ExitCode
from souverix.node.main import main as souverix_node
from souverix.v1 import node_pb2
from tests.fleet.applications import Application, Applications, limit_load
from tests.fleet.fleet import JOIN_TIME_S, Controller, Fleet
from tests.fleet.ground_truth.changes import ChangeChecker
from tests.fleet.ground_truth.claims import NODE_DETECTION_DELAY_S, ClaimChecker, FalseClaim, is_held
from tests.fleet.ground_truth.rollout_claims import RolloutChecker
from tests.fleet.ground_truth.truth import MAX_LOAD, PARENTS, Horizon, NodeState, Truth
from tests.fleet.runtime import Host, run_command
from tests.fleet.standbys import fail_over_to_standby, share_logs_between_replicas
from tests.fleet.theft import copy_admin
from tests.support.causes import Decision
from tools.lab.channels import open_blocking_channel
from tools.lab.stubs import Stub

FIRST_HOMES = {"n1": "zone-a", "n2": "zone-b", "n3": "island", "n4": "region"}

#: The pauses in which a repaired fleet must come to rest. After a long outage, an agent backs off for up to 15 minutes
#: before it asks for a rebuilt controller's CA.
SETTLE_PAUSES_S = (15, 15, 15, 30, 60, 120, 240, 480)

#: The strategy of staged releases and jobs. Failures are tolerated, so that most rollouts get far.
STRATEGY_OPTIONS = "--soak-time 5s --max-failures 2"

#: A replica that replays its log, or has not received its role bindings yet, claims nothing.
NO_ANSWER = (grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.PERMISSION_DENIED)


class Bundle(NamedTuple):
    """An exported bundle on its way to the domain `receiver`."""

    receiver: str
    files: list[Path]
    horizon: Horizon


class Backup(NamedTuple):
    """A controller's backup, and what the controller could know when the backup was created."""

    file: Path
    horizon: Horizon
    revoked_children: set[str]
    known_release: Decision


class World:
    """The fleet under test. Actions take the names of hosts, and the product may reject them."""

    def __init__(self, fleet: Fleet, patch: pytest.MonkeyPatch) -> None:
        self.fleet, self.patch, self.truth = fleet, patch, Truth()
        self.bundles: list[Bundle] = []
        #: The incremental bundles that couriers carry, by receiver and label.
        self._in_transit: dict[tuple[str, str], Bundle] = {}
        #: The sync mode that was last requested for each domain whose mode has been changed.
        self._sync_modes: dict[str, str] = {}
        self.backups: dict[str, Backup] = {}
        self.nodes: dict[str, Host] = {}
        self._applications: dict[str, Application] = {}
        #: Whether releases are rolled out with a strategy.
        self.is_staged = False
        self._last_version = 1
        self.changes = ChangeChecker(self.truth, FIRST_HOMES, str(self._last_version))
        self._last_import_error = ""
        share_logs_between_replicas(patch)
        region = fleet.add_controller("region", level="regional")
        self.controllers = {
            "global": fleet.root,
            "region": region,
            "zone-a": fleet.add_controller("zone-a", region),
            "zone-b": fleet.add_controller("zone-b"),
            "island": fleet.add_air_gapped_controller("island", region),
        }
        fleet.root.ctl("set domain global --drift-correction correct --yes")
        fleet.root.ctl("create policy global/app --version app=1 --yes")
        limit_load(fleet.root, MAX_LOAD)
        self.advance(JOIN_TIME_S)
        self.carry_bundle("island")
        applications = Applications(patch)
        for node_id, domain in FIRST_HOMES.items():
            self._applications[node_id] = Application(
                load=0,
                on_install=partial(self._record_install, node_id),
                on_restart=partial(self.truth.record_restart, node_id),
            )
            self.truth.homes[node_id].add(domain)
            settings = applications.add(node_id, self._applications[node_id])
            self.nodes[node_id] = fleet.add_node(node_id, self.controllers[domain], settings=settings)
            self.record_truth()
        self.hosts: dict[str, Host] = {**self.controllers, **self.nodes}
        for domain in self.controllers:
            self.back_up(domain)

    # Truth and claims.

    def record_truth(self) -> None:
        """Records the present state of all hosts and links."""
        for node_id, node in self.nodes.items():
            application = self._applications[node_id]
            state = NodeState(get_reached(node), application.is_healthy, application.version, application.load)
            self.truth.record_node(node_id, state)
        running = {domain for domain, host in self.controllers.items() if host.is_running}
        links = [link for link in PARENTS.items() if get_reached(self.controllers[link[0]])]
        self.truth.record_network(running, links)

    def _record_install(self, node_id: str) -> None:
        self.record_truth()
        application = self._applications[node_id]
        self.changes.record_install(node_id, application.version, is_rollback=application.is_rolled_back)

    def advance(self, seconds: float) -> None:
        """Runs the fleet for a period of virtual time."""
        self.record_truth()
        self.fleet.advance(seconds=seconds)
        self.record_truth()

    def check_claims(self) -> None:
        """Raises `FalseClaim` if any running controller makes a false claim."""
        for controller in self.controllers.values():
            if controller.is_running:
                self._check_replica(controller, controller.address)

    def _check_replica(self, controller: Controller, address: str) -> None:
        api = Stub(open_blocking_channel(address, (), controller.client_tls()))
        try:
            ClaimChecker(self.truth, controller.name, api).check_claims()
            RolloutChecker(self.truth, controller.name, api).check_claims()
        except grpc.RpcError as error:
            if error.code() not in NO_ANSWER:
                raise

    # Hosts and links.

    def stop(self, name: str) -> None:
        self.hosts[name].stop()

    def start(self, name: str) -> None:
        self.hosts[name].start()

    def cut_power(self, name: str) -> None:
        """Stops a host without letting it tell any other host."""
        host = self.hosts[name]
        neighbors = [other for other in self.hosts.values() if other not in host.unreachable]
        for neighbor in neighbors:
            host.disconnect(neighbor)
        host.stop()
        for neighbor in neighbors:
            host.reconnect(neighbor)

    def partition(self, name: str) -> None:
        self.fleet.partition(self.hosts[name])

    def heal(self, name: str) -> None:
        self.fleet.heal(self.hosts[name])

    def toggle_sync_mode(self, domain: str) -> None:
        """Switches a link between manual and continuous sync, without changing the network."""
        mode = self._sync_modes.get(domain, "manual" if domain == "island" else "continuous")
        self._set_sync_mode(domain, "continuous" if mode == "manual" else "manual")

    def _set_sync_mode(self, domain: str, mode: str) -> None:
        self._sync_modes[domain] = mode
        controller, parent = self.controllers[domain], self.controllers[PARENTS[domain]]
        if parent.is_running:
            output = parent.ctl(f"set authority {domain} --sync {mode}", code=None)
            assert output.code != ExitCode.USAGE, output.err
        if mode == "continuous" and get_reached(controller):
            # A controller in manual mode learns its new mode only in a sync.
            self.record_truth()
            controller.ctl("federation sync-now --wait-timeout 5s", code=None)

    # Nodes.

    def toggle_health(self, node_id: str) -> None:
        self._applications[node_id].is_healthy ^= True

    def set_load(self, node_id: str, load: int) -> None:
        self._applications[node_id].load = load
        self.record_truth()

    def install_by_hand(self, node_id: str) -> None:
        self._applications[node_id].version = version = self._next_version()
        self.changes.record_manual_install(node_id, version)

    def release(self) -> None:
        release = self.changes.record_release(version := self._next_version())
        command = f"set policy global/app --version app={version} --yes"
        if not self.fleet.root.ctl(f"{command} {STRATEGY_OPTIONS * self.is_staged}".strip(), code=None).code:
            self.changes.known_release = release

    def run_job(self) -> None:
        """Creates a job that restarts the application on every node."""
        job_id = f"restart-{len(self.truth.job_start_s)}"
        self.truth.job_start_s[f"domains/global/jobs/{job_id}"] = time.time()
        command = f"create job global/{job_id} {STRATEGY_OPTIONS} --yes --action"
        output = self.fleet.root.ctl(command, "restart app", code=None)
        assert output.code != ExitCode.USAGE, output.err

    def abort_release(self) -> None:
        self.changes.record_reversal(f"the abort of release {self._last_version}")
        self.fleet.root.ctl("rollout abort global/app", code=None)

    def abort_job(self) -> None:
        """Aborts the latest job."""
        job_id = next(reversed(self.truth.job_start_s)).rpartition("/")[2]
        self.fleet.root.ctl(f"rollout abort --job global/{job_id}", code=None)

    def resume(self) -> None:
        self.fleet.root.ctl("rollout resume global/app", code=None)

    def lift_holds(self) -> None:
        """Lifts the hold of every node whose running controller shows one."""
        for node_id, home in self._find_held_nodes().items():
            self.changes.record_reversal("the lifted hold", node_id)
            output = home.ctl(f"command apply-desired {node_id} --lift-hold --yes", code=None)
            assert output.code != ExitCode.USAGE, output.err

    def _find_held_nodes(self) -> dict[str, Controller]:
        """Returns the controller of each node that it shows as held."""
        held = {}
        for node_id, node in self.nodes.items():
            home, request = node.upstream, node_pb2.GetNodeRequest(name=f"nodes/{node_id}")
            assert isinstance(home, Controller)
            with suppress(grpc.RpcError):
                if home.is_running and is_held(home.api.GetNode(request).node):
                    held[node_id] = home
        return held

    def move(self, node_id: str, domain: str) -> None:
        """Changes a node's placement. Its agent keeps dialing the old controller until `rejoin`."""
        self.truth.homes[node_id].add(domain)
        self.truth.displaced_nodes.add(node_id)
        self.fleet.root.ctl(f"set placement {node_id} --domain {domain}", code=None)

    def rejoin(self, node_id: str) -> None:
        """Enrolls a node again if the root lists it at another controller, or if a rebuild has lost its twin."""
        node = self.nodes[node_id]
        assert isinstance(home := node.upstream, Controller)
        twin = self.fleet.root.ctl(f"get node {node_id} -o json", code=None)
        if not twin.code:
            home = self.controllers[twin.json["node"]["domain"]]
        if not home.is_running:
            return
        if home is node.upstream and home.ctl("get node", node_id, code=None).code != ExitCode.NOT_FOUND:
            return
        token = home.ctl(f"create token {home.name} --node {node_id} -o json", code=None)
        if token.code:
            return
        node.stop()
        self.record_truth()
        old_settings = node.settings_file.read_text()
        node.configure({"controllers": [home.address], "enrollment": [home.enrollment_address]})
        files = ("--config", node.settings_file, "--state-dir", node.data_dir)
        output = run_command(souverix_node, ("join", token.json["fullToken"], "--replace", "--wait=5", *files), None)
        if output.code:
            node.settings_file.write_text(old_settings)
        else:
            if home is not node.upstream:
                # The new controller assigns the newest release that it knows, which can be an earlier one.
                self.changes.record_reversal(f"the move to {home.name}", node_id)
            node.upstream = home
            self.fleet.heal(node)
        node.start()

    # Bundles.

    def export_bundle(self, receiver: str) -> None:
        """Exports a full bundle at the other side of the air gap."""
        if bundle := self._export(receiver, "--full"):
            self.bundles.append(bundle)

    def import_bundle(self, index: int) -> None:
        self._import(self.bundles[index])

    def send_courier(self, receiver: str, label: str) -> None:
        """Exports a bundle that omits acknowledged events, if the sender is running."""
        if self._get_sender(receiver).is_running and (bundle := self._export(receiver)):
            self._in_transit[receiver, label] = bundle

    def receive_courier(self, receiver: str, label: str) -> None:
        """Imports a bundle from `send_courier`, if it was exported and the receiver is running."""
        bundle = self._in_transit.get((receiver, label))
        if bundle and self.controllers[receiver].is_running:
            self._import(bundle)

    def _get_sender(self, receiver: str) -> Controller:
        return self.controllers["island" if receiver == "region" else "region"]

    def _export(self, receiver: str, *options: str) -> Bundle | None:
        sender = self._get_sender(receiver)
        directory = Path(tempfile.mkdtemp(prefix="bundle-", dir=self.fleet.directory))
        command = f"bundle export --to {receiver}-control --out"
        if sender.ctl(command, directory, *options, code=None).code:
            return None
        self.record_truth()
        return Bundle(receiver, sorted(directory.iterdir()), dict(self.truth.horizons[sender.name]))

    def _import(self, bundle: Bundle) -> None:
        self.truth.record_transfer(bundle.horizon, bundle.receiver)
        output = self.controllers[bundle.receiver].ctl("bundle import", *bundle.files, code=None)
        self.record_truth()  # The events spread at once, even if the next action cuts a link.
        self._last_import_error = output.err
        if output.code:
            print("rejected:", output.err.strip())

    def carry_bundle(self, receiver: str) -> None:
        self.export_bundle(receiver)
        self.import_bundle(-1)
        self.advance(JOIN_TIME_S)

    # Controllers.

    def fail_over(self, domain: str, *, check_standby: bool = True) -> None:
        """Adds a standby, checks its claims, and stops the leader."""
        with fail_over_to_standby(self.controllers[domain]) as standby_address:
            self.advance(1)
            if check_standby:
                self._check_replica(self.controllers[domain], standby_address)

    def change_key(self, domain: str) -> None:
        """Performs a planned key change."""
        self.controllers[domain].change_key()
        self.carry_bundle("island")

    def back_up(self, domain: str) -> None:
        file = self.fleet.directory / f"{domain}-{time.time_ns()}.age"
        if not self.controllers[domain].ctl("backup create --out", file, code=None).code:
            self.record_truth()
            horizon, revoked_children = dict(self.truth.horizons[domain]), set(self.truth.revoked_children[domain])
            self.backups[domain] = Backup(file, horizon, revoked_children, self.changes.known_release)

    def restore(self, domain: str) -> None:
        backup = self.backups[domain]
        self.controllers[domain].restore(backup.file)
        self.truth.domains_with_losses.add(domain)
        self.truth.horizons[domain] = dict(backup.horizon)
        revoked = self.truth.revoked_children[domain]
        self.truth.revoked_children[domain] = {
            child: revoked[child] for child in backup.revoked_children & set(revoked)
        }
        if domain not in PARENTS:
            self.changes.known_release = backup.known_release

    def revoke(self, domain: str) -> None:
        self.changes.record_revocation()
        command = f"federation revoke-controller {domain}-control --reason stolen"
        parent = self.controllers[PARENTS[domain]]
        if not parent.ctl(command, user=copy_admin(self.fleet, parent), code=None).code:
            self.record_revocation(domain)

    def record_revocation(self, domain: str) -> None:
        """Records that a controller's parent has revoked it."""
        self._displace_nodes(domain)
        self.record_truth()
        self.truth.revoked_children[PARENTS[domain]].setdefault(domain, time.time())

    def rebuild(self, domain: str) -> None:
        """Replaces a controller's host with an empty one, and joins it again under the same name."""
        controller, parent = self.controllers[domain], PARENTS[domain]
        self._confirm_membership_if_asked(self.controllers[parent])
        command = f"create token {parent} --child {domain} --replace --reason lost -o json"
        issuer = self.controllers[parent]
        token = issuer.ctl(command, code=None)
        if "RESTORE_PROOF_REQUIRED" in token.err:
            token = issuer.ctl(command, issuer.restore_proof_option(), code=None)
        if token.code:
            return
        self.changes.record_revocation()
        controller.stop()
        self._displace_nodes(domain)
        self.record_truth()
        shutil.rmtree(controller.directory)
        if domain == "island":
            shutil.rmtree(self.fleet.credentials_of(controller.admin))
            controller.join_by_files(token.json["fullToken"])
        else:
            controller.install("join", token.json["fullToken"])
        self.truth.horizons[domain] = dict(self.truth.horizons[parent])
        self.truth.revoked_children[parent].pop(domain, None)
        self.truth.revoked_children[domain].clear()
        self.truth.domains_with_losses.add(domain)
        self.backups.pop(domain, None)
        controller.start()

    def _displace_nodes(self, domain: str) -> None:
        self.truth.displaced_nodes.update(
            node_id for node_id, home in FIRST_HOMES.items() if domain in (home, PARENTS[home])
        )

    # The end of a history.

    def quiesce(self) -> None:
        """Ends all faults. Raises `FalseClaim` unless the connected controllers then know all connected nodes."""
        for name, host in self.hosts.items():
            if host.upstream is not None and name != "island":
                self.heal(name)
            if not host.is_running:
                host.start()
        for pause_s in SETTLE_PAUSES_S:
            self.advance(pause_s)
            self.check_claims()
            with suppress(FalseClaim, grpc.RpcError):
                self._check_nothing_is_unknown()
                return
            self._do_operator_work()
        self._check_nothing_is_unknown()

    def finish_rollouts(self) -> None:
        """Repairs the applications and carries bundles, so that rollouts can complete, and checks their claims."""
        for application in self._applications.values():
            application.is_healthy = True
        self.resume()
        for _ in range(3):
            self.carry_bundle("island")
            self.advance(30)
            self.carry_bundle("region")
            self.check_claims()

    def check_holds_at_rest(self) -> None:
        """Raises `FalseClaim` unless exactly the controllers that hold nodes have an attention item for that."""
        holders = {home.name for home in self._find_held_nodes().values()}
        for domain, controller in self.controllers.items():
            has_item = any(item.domain == domain for item in controller.attention("NODES_HELD"))
            if has_item != (domain in holders):
                raise FalseClaim(f"held: the attention queue of {domain} is wrong, because {holders} hold nodes")

    def change_loads_at_rest(self) -> None:
        """Changes every load while no other report can carry it upstream. Every second load crosses the limit."""
        for index, (node_id, application) in enumerate(self._applications.items()):
            load = application.load or 0
            self.set_load(node_id, load + 1 if index % 2 else 2 * MAX_LOAD + 1 - load)
        self.advance(NODE_DETECTION_DELAY_S + 5)
        self.check_claims()

    def _do_operator_work(self) -> None:
        """Ends manual sync on network links, carries bundles, does what the attention queue asks for, and completes
        node moves.
        """
        for domain in sorted(self._sync_modes.keys() - {"island"}):
            self._set_sync_mode(domain, "continuous")
        self.carry_bundle("island")
        if (
            "BUNDLE_KEY_UNKNOWN" in self._last_import_error
            and self.controllers["island"].ctl("get domain island", code=None).code
        ):
            # Before its first bundle, the island knows only the key that its parent had when it joined.
            self.rebuild("island")
            self.carry_bundle("island")
        self.carry_bundle("region")
        for controller in (self.fleet.root, self.controllers["region"]):
            self._confirm_membership_if_asked(controller)
            for domain in _list_flagged_domains(controller, "--replace"):
                if PARENTS.get(domain) == controller.name:
                    self.rebuild(domain)
        for domain in PARENTS:
            if domain in _list_flagged_domains(self.controllers[domain], "grant-lost"):
                self.rebuild(domain)
        for controller in self.controllers.values():
            # For example, a node was enrolled at its new controller before its move had arrived there.
            for item in list_attention_items(controller, "describe conflict"):
                if item["domain"] == controller.name:
                    conflict = item["nextStep"].split()[-1]
                    controller.ctl("set conflict", conflict, "--winner=global-control", code=None)
        for node_id in self.nodes:
            self.rejoin(node_id)

    def _confirm_membership_if_asked(self, controller: Controller) -> None:
        self.advance(JOIN_TIME_S)
        if controller.name not in _list_flagged_domains(controller, "confirm-membership"):
            return
        is_rejected = controller.confirm_membership(code=None).code
        # A child that was rebuilt after the backup needs an explicit decision, also if it returns after the recovery.
        admissions = [
            f"--admit={item['resource'].rpartition('/')[2]}"
            for item in list_attention_items(controller, "confirm-membership --admit")
            if is_rejected or item["domain"] == controller.name
        ]
        if admissions:
            controller.confirm_membership(*admissions, code=None)

    def _check_nothing_is_unknown(self) -> None:
        homes = {node_id: get_reached(node) for node_id, node in self.nodes.items()}
        for observer, domains in {
            "global": ("global", "region", "zone-a", "zone-b"),
            "region": ("global", "region", "zone-a"),
            "zone-a": ("global", "region", "zone-a"),
            "zone-b": ("global", "zone-b"),
            "island": ("island",),
        }.items():
            checker = ClaimChecker(self.truth, observer, self.controllers[observer].api)
            checker.check_nothing_is_unknown(domains, homes)

    def _next_version(self) -> str:
        self._last_version += 1
        return str(self._last_version)


def list_attention_items(controller: Controller, next_step: str) -> list[dict[str, str]]:
    """Returns the attention items whose suggested command contains `next_step`."""
    listed = controller.ctl("get attention -o json", code=None)
    items = [] if listed.code else listed.json.get("items", [])
    return [item for item in items if next_step in item["nextStep"]]


def _list_flagged_domains(controller: Controller, next_step: str) -> list[str]:
    return [item["domain"] for item in list_attention_items(controller, next_step)]


def get_reached(host: Host) -> str:
    """Returns the name of a host's upstream if both run and the network connects them, or "" otherwise."""
    upstream = host.upstream
    if upstream is not None and host.routes:
        return upstream.name  # A thief answers under that name.
    if upstream is None or upstream in host.unreachable:
        return ""
    return upstream.name if host.is_running and upstream.is_running else ""
