"""A small fleet whose users issue commands, with its faults. Every script start is recorded as ground truth.

global ─┬─ zone: left and right (a redundancy group), and late
        └─ island (air-gapped): remote
"""

import shutil
import tempfile
import time
from collections import defaultdict
from dataclasses import replace
from functools import partial
from pathlib import Path

import grpc
import pytest

from souverix.node.main import main as souverix_node
from souverix.v1 import command_pb2, job_pb2
from tests.fleet.applications import Application, Applications
from tests.fleet.fleet import JOIN_TIME_S, Controller, Fleet, serve_agent
from tests.fleet.ground_truth.commands.truth import (
    HOMES,
    LATE_NODE,
    PAIR,
    ROOT,
    SCRIPT_TIMEOUT_S,
    CommandTruth,
    Fault,
    Kind,
    Request,
    Start,
)
from tests.fleet.ground_truth.commands.views import View, ViewReader, get_restart_label
from tests.fleet.ground_truth.world import NO_ANSWER, get_reached, list_attention_items
from tests.fleet.runtime import Host, run_command
from tests.fleet.scripts import Behaviour, Ending, Run, SimulatedScripts
from tests.fleet.sites import format_window
from tests.fleet.standbys import fail_over_to_standby, share_logs_between_replicas
from tests.support.builders.components import APP
from tests.support.fakes.memory_channel import Context
from tools.lab.stubs import Stub

#: The users whose certificates are renewed and revoked. Creating a job requires their `domain-admin` role.
OPERATORS = ("bob", "carol")

#: The nodes that have an application to restart.
RESTARTABLE_NODES = ("left", LATE_NODE)

#: How long a connection must have been open before its node counts as linked.
LINK_SETTLE_S = 3.0

#: Exceeds a script's timeout and the minute for which a controller then waits.
OUTAGE_S = SCRIPT_TIMEOUT_S + 65

#: The errors with which a controller may turn down a user, for example a revoked one.
_REFUSALS = (
    *NO_ANSWER,
    grpc.StatusCode.UNAUTHENTICATED,
    grpc.StatusCode.NOT_FOUND,
    grpc.StatusCode.FAILED_PRECONDITION,
)


class CommandWorld:
    """The fleet under test. Actions take the names of hosts, and the product may reject them."""

    def __init__(self, fleet: Fleet, patch: pytest.MonkeyPatch) -> None:
        self.fleet, self.truth = fleet, CommandTruth()
        #: Every view so far, oldest first.
        self.views: list[View] = []
        #: The enrolled nodes.
        self.nodes: dict[str, Host] = {}
        self._scripts, self._applications = SimulatedScripts(fleet.directory / "scripts", patch), Applications(patch)
        self._backups: dict[str, Path] = {}
        #: When each open call of an agent was first seen.
        self._call_times_s: dict[Context, float] = {}
        #: The freeze and the window of each domain, as the options that were last requested.
        self._restrictions: dict[str, set[str]] = defaultdict(set)
        share_logs_between_replicas(patch)
        root, zone, island = fleet.root, fleet.add_controller("zone"), fleet.add_air_gapped_controller("island")
        self.controllers = {ROOT: root, "zone": zone, "island": island}
        self._readers = {domain: ViewReader(domain, host.api) for domain, host in self.controllers.items()}
        for user in OPERATORS:
            fleet.add_user(user)
        members = (f"--member=user:{user}" for user in OPERATORS)
        root.ctl("create role-binding global --role domain-admin", *members)
        self.carry_bundle("island")
        zone.ctl("set domain zone --redundancy-label pair --yes")
        zone.ctl("create node", LATE_NODE)
        for node_id in sorted(HOMES.keys() - {LATE_NODE}):
            self.enroll(node_id)
        self.advance(JOIN_TIME_S)
        for node_id in PAIR:
            zone.ctl("label node", node_id, "pair=one")
        self.carry_bundle(ROOT)
        for domain in self.controllers:
            self.back_up(domain)
        for node_id in self.nodes:
            self.copy_disk(node_id)

    @property
    def hosts(self) -> dict[str, Host]:
        return {**self.controllers, **self.nodes}

    # Truth and claims.

    def advance(self, seconds: float) -> None:
        self.fleet.advance(seconds=seconds)

    def observe(self) -> None:
        """Records the view of every controller that answers."""
        connected_nodes = [node_id for node_id, node in self.nodes.items() if self._has_settled_connection(node)]
        for domain, controller in self.controllers.items():
            own_nodes = [node_id for node_id in connected_nodes if HOMES[node_id] == domain]
            try:
                if controller.is_running:
                    self.views.append(self._readers[domain].read(own_nodes))
            except grpc.RpcError as error:
                if error.code() not in NO_ANSWER:
                    raise

    def _has_settled_connection(self, node: Host) -> bool:
        now_s = time.monotonic()
        times_s = [self._call_times_s.setdefault(call, now_s) for call in node.calls if not call.drops_responses]
        return any(now_s - time_s >= LINK_SETTLE_S for time_s in times_s)

    def _record_fault(self, fault: Fault, name: str) -> None:
        self.truth.faults[fault, name].append(time.monotonic())

    def _start_script(self, run: Run) -> Behaviour:
        request = self.truth.requests[run.parameters["label"]]
        self._record_start(request, run)
        return replace(request.behaviour, stdout=request.label)

    def _record_restart(self, node_id: str) -> None:
        request, now_s = self.truth.requests[get_restart_label(node_id)], time.monotonic()
        run = Run(node_id, request.kind, {}, now_s, now_s, Ending.EXITED)
        self._record_start(request, run)

    def _record_start(self, request: Request, run: Run) -> None:
        print(f"{run.start_s:.2f}     {request.label} starts on {run.node}")
        self.truth.starts.append(Start(request, run, bool(get_reached(self.nodes[run.node]))))

    # Users.

    def submit(self, request: Request) -> None:
        """Issues a command or creates a job."""
        request.issue_s = time.monotonic()
        self.truth.requests[request.label] = request
        api = Stub(self.controllers[request.origin].channel(request.user))
        try:
            request.mistaken_nodes = tuple(node for node in request.nodes if self._has_unknown_reset(request, node))
            if request.is_job:
                api.CreateJob(_build_job(request))
            else:
                api.IssueCommand(_build_command(request))
        except grpc.RpcError as error:
            if error.code() not in _REFUSALS:
                raise
            print("   rejected:", error.details())
            del self.truth.requests[request.label]

    def _has_unknown_reset(self, request: Request, node_id: str) -> bool:
        reset_times_s = self.truth.faults[Fault.KEY_RESET, node_id]
        # A restore can make even the node's own controller forget a reset, until its parent returns the event.
        is_first_hand = request.origin == HOMES[node_id] and not self.truth.has_fault(Fault.RESTORE, request.origin)
        if not reset_times_s or is_first_hand:
            return False
        known_ms = self.controllers[request.origin].node(node_id).agent_key.reset_time.ToMilliseconds()
        return time.time() - known_ms / 1000 > time.monotonic() - reset_times_s[-1] + 0.5

    def cancel(self, label: str, domain: str) -> None:
        """Cancels the open commands of a request at a domain's controller, or where it was issued if unknown there."""
        request = self.truth.requests[label]
        for observer in (domain, request.origin):
            view = next((view for view in reversed(self.views) if view.observer == observer), None)
            claims = view.list_claims() if view and self.controllers[observer].is_running else []
            if names := {claim.command.name for claim in claims if claim.label == label and claim.is_open}:
                request.cancel_s = min(request.cancel_s, time.monotonic())
                for name in sorted(names):
                    _run(self.controllers[observer], "command cancel", name)
                return

    def renew(self, user: str) -> None:
        self.fleet.root.ctl("auth renew", user=user, code=None)

    def revoke(self, user: str) -> None:
        if _run(self.fleet.root, f"pki revoke user:{user} --domain {ROOT} --reason stolen"):
            self._record_fault(Fault.REVOCATION, user)

    def toggle_freeze(self, domain: str) -> None:
        self._toggle_restriction(domain, "--freeze", "2020-01-01/2099-01-01 audit", "none")

    def toggle_window(self, domain: str) -> None:
        self._toggle_restriction(domain, "--maintenance-window", format_window(600, 660), "")

    def _toggle_restriction(self, domain: str, option: str, closed: str, opened: str) -> None:
        self._record_fault(Fault.RESTRICTION, domain)
        self._restrictions[domain] ^= {option}
        value = closed if option in self._restrictions[domain] else opened
        _run(self.controllers[domain], f"set domain {domain} --yes", option, value)

    # Hosts and links.

    def stop(self, name: str) -> None:
        self._record_fault(Fault.STOP, name)
        self.hosts[name].stop()

    def start(self, name: str) -> None:
        self.hosts[name].start()

    def restart(self, name: str) -> None:
        self.stop(name)
        self.start(name)

    def partition(self, name: str) -> None:
        self.fleet.partition(self.hosts[name])

    def heal(self, name: str) -> None:
        self.fleet.heal(self.hosts[name])

    def reset_connection(self, name: str) -> None:
        self.partition(name)
        self.heal(name)

    def go_offline(self, node_id: str) -> None:
        """Partitions a node for longer than a controller waits for a script's result."""
        self.partition(node_id)
        self.advance(OUTAGE_S)
        self.observe()
        self.heal(node_id)

    def drop_frames(self, node_id: str) -> None:
        """Silently drops everything that the controller sends on a node's present connection."""
        self._record_fault(Fault.LOSS, node_id)
        self.nodes[node_id].drop_responses()

    # Nodes.

    def enroll(self, node_id: str) -> None:
        """Enrolls a node for the first time, and starts its agent."""
        node = Host(node_id, self.fleet.directory / node_id, serve_agent, self.controllers[HOMES[node_id]])
        if not self._join(node):
            return
        node.configure(self._scripts.allow(node_id))
        for kind in (Kind.CHANGE, Kind.INSPECT):
            self._scripts.add(
                node_id,
                kind,
                self._start_script,
                timeout_s=SCRIPT_TIMEOUT_S,
                read_only=kind is Kind.INSPECT,
                parameters={"label": {}},
            )
        if node_id in RESTARTABLE_NODES:
            application = Application(on_restart=partial(self._record_restart, node_id))
            node.configure(self._applications.add(node_id, application))
        self.nodes[node_id] = node
        self.fleet.hosts.append(node)
        node.start()
        self.copy_disk(node_id)

    def _join(self, node: Host, *options: str) -> bool:
        home = self.controllers[HOMES[node.name]]
        token = home.ctl(f"create token {home.name} --node {node.name} -o json", code=None)
        if token.code:
            return False
        files = ("--config", node.settings_file, "--state-dir", node.data_dir)
        return not run_command(souverix_node, ("join", token.json["fullToken"], *files, *options), None).code

    def kill(self, node_id: str) -> None:
        self._record_fault(Fault.STOP, node_id)
        self.nodes[node_id].kill()

    def reboot(self, node_id: str) -> None:
        self.kill(node_id)
        self.start(node_id)

    def step_clock(self, node_id: str, skew_s: int) -> None:
        self.nodes[node_id].clock_skew_s = skew_s

    def copy_disk(self, node_id: str) -> None:
        """Takes a snapshot of a node's state directory."""
        node = self.nodes[node_id]
        shutil.rmtree(_get_snapshot(node), ignore_errors=True)
        shutil.copytree(node.data_dir, _get_snapshot(node))

    def revert_disk(self, node_id: str) -> None:
        """Reboots a node from the snapshot of its state directory."""
        node = self.nodes[node_id]
        self.kill(node_id)
        self._record_fault(Fault.AMNESIA, node_id)
        shutil.rmtree(node.data_dir)
        shutil.copytree(_get_snapshot(node), node.data_dir)
        node.start()

    def replace_disk(self, node_id: str) -> None:
        """Gives a node an empty state directory, and therefore a new agent key."""
        node = self.nodes[node_id]
        self.kill(node_id)
        self._record_fault(Fault.AMNESIA, node_id)
        old_disk = node.data_dir.rename(Path(tempfile.mkdtemp(dir=node.directory)))
        if self._join(node, "--replace"):
            self._record_fault(Fault.NEW_KEY, node_id)
            self._reset_key(node_id)
        else:
            shutil.rmtree(node.data_dir, ignore_errors=True)
            old_disk.rename(node.data_dir)
        node.start()
        self.copy_disk(node_id)

    def _reset_key(self, node_id: str) -> None:
        if _run(self.controllers[HOMES[node_id]], f"delete agent-key {node_id} --reason 'disk replaced'"):
            self._record_fault(Fault.KEY_RESET, node_id)

    # Controllers.

    def carry_bundle(self, receiver: str) -> None:
        """Exports a bundle on one side of the air gap, and imports it on the other."""
        sender, peer = self.controllers[ROOT if receiver == "island" else "island"], self.controllers[receiver]
        directory = Path(tempfile.mkdtemp(prefix="bundle-", dir=self.fleet.directory))
        if _run(sender, f"bundle export --full --to {peer.id} --out", directory):
            _run(peer, "bundle import", *sorted(directory.iterdir()))

    def fail_over(self, domain: str) -> None:
        with fail_over_to_standby(self.controllers[domain]):
            self.advance(0.1)

    def back_up(self, domain: str) -> None:
        file = self.fleet.directory / f"{domain}-{time.time_ns()}.age"
        if _run(self.controllers[domain], "backup create --out", file):
            self._backups[domain] = file

    def restore(self, domain: str) -> None:
        self._record_fault(Fault.RESTORE, domain)
        self.controllers[domain].restore(self._backups[domain])

    # The end of a history.

    def end_faults(self) -> None:
        """Starts and connects every host, and corrects every clock."""
        for name, host in self.hosts.items():
            host.clock_skew_s = 0
            if name not in (ROOT, "island"):
                self.heal(name)
            if not host.is_running:
                host.start()

    def do_operator_work(self) -> None:
        """Lifts freezes and windows, carries bundles, and does what the attention queues ask for."""
        for domain, controller in self.controllers.items():
            for item in list_attention_items(controller, ""):
                if item["domain"] == domain and "confirm-membership" in item["nextStep"]:
                    controller.confirm_membership(code=None)
                if item["domain"] == domain and "WRONG_KEY" in item["cause"]:
                    self._reset_key(item["resource"].rpartition("/")[2])
        for domain in self._restrictions:
            _run(self.controllers[domain], f"set domain {domain} --yes --freeze none --maintenance-window ''")
        if LATE_NODE not in self.nodes:
            self.enroll(LATE_NODE)
        self.carry_bundle("island")
        self.advance(1)
        self.carry_bundle(ROOT)


def _run(controller: Controller, *arguments: object) -> bool:
    """Runs `souverixctl` as the controller's administrator, and returns whether it has succeeded."""
    output = controller.ctl(*arguments, code=None)
    assert "Usage:" not in output.err, output.err
    if output.code:
        print("   rejected:", output.err.strip())
    return not output.code


def _get_snapshot(node: Host) -> Path:
    return node.directory / "snapshot"


def _build_action(request: Request) -> command_pb2.Action:
    if request.kind is Kind.PING:
        return command_pb2.Action(ping={"payload": request.label})
    if request.kind is Kind.RESTART:
        return command_pb2.Action(restart={"component": APP})
    script = Kind.INSPECT if request.kind is Kind.INSPECT else Kind.CHANGE
    return command_pb2.Action(
        run_script={"script": script, "parameters": {"label": request.label}, "read_only": not request.changes_node}
    )


def _build_command(request: Request) -> command_pb2.IssueCommandRequest:
    return command_pb2.IssueCommandRequest(
        targets={"nodes": request.nodes},
        action=_build_action(request),
        semantics=command_pb2.DELIVERY_SEMANTICS_AT_MOST_ONCE if request.is_at_most_once else None,
        ttl={"seconds": request.ttl_s},
        override_constraints="emergency" * request.is_emergency,
    )


def _build_job(request: Request) -> job_pb2.CreateJobRequest:
    spec = job_pb2.JobSpec(
        action=_build_action(request),
        node_filter=" OR ".join(f"id = {node}" for node in request.nodes),
        strategy={
            "soak_time": {"seconds": 1},
            "node_timeout": {"seconds": request.node_timeout_s},
            "max_failures": len(HOMES),
        },
        ttl={"seconds": request.ttl_s},
    )
    return job_pb2.CreateJobRequest(domain=request.origin, job_id=request.label, spec=spec)
