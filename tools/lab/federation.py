"""A whole federation on this machine: etcds, controllers and agents as real processes on loopback.

Used by the demo, the end-to-end tests and the benchmarks. Files and addresses are in `layout`.

By default, the federation is installed as the documentation describes: `init` creates the root, and all other
controllers, replicas and nodes join with tokens. Joining needs a running controller, so each member is installed when
it is first started.

Members can run different `builds`. A member's own build runs its `init`, `join` or `enroll`.
"""

import contextlib
import os
import re
import signal
import subprocess
import time
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import UTC, datetime
from pathlib import Path
from typing import NamedTuple, Self

import grpc

from controller.pki.key_store import KeyStore
from souverix.client import Client, Context
from souverix.pkcs11.keys import read_ca_key
from souverix.settings.addresses import is_ip_address
from souverix.trust.channels import ClientTls
from souverix.trust.files import read_ca
from souverix.trust.identity import Kind
from souverix.v1 import (
    controller_pb2,
    controller_pb2_grpc,
    domain_pb2,
    domain_pb2_grpc,
    enrollment_pb2,
    node_pb2,
    node_pb2_grpc,
)
from tools.lab.builds import CURRENT_BUILD, Build
from tools.lab.certificates import TRUST_DOMAIN, LocalCertificates
from tools.lab.channels import open_blocking_channel
from tools.lab.clients import Clients
from tools.lab.layout import OPERATOR, DomainPlan, LocalLayout, Setup
from tools.lab.processes import RunningProcess, allocator_environment, find_program, start_process
from tools.lab.waiting import DEADLINE_S, wait_until

#: The startup timeout. A start takes about a second, and five times that on a loaded machine.
START_TIMEOUT_S = 60.0

#: Channel options for polling a replica that may not be listening yet. By default, gRPC backs off for seconds.
_POLLING = (
    ("grpc.initial_reconnect_backoff_ms", 100),
    ("grpc.max_reconnect_backoff_ms", 100),
    ("grpc.use_local_subchannel_pool", 1),
)


_STARTED = re.compile(r'(?:agent|relay)_started .*version="?([^"\s]+)')


class _Program(NamedTuple):
    """What a process runs, in any build."""

    module: str
    arguments: Sequence[str]
    environment: Mapping[str, str] = {}


def _log_options(plan: DomainPlan) -> list[str]:
    """A separate etcd process may not be running yet, so its endpoints are configured after the installation."""
    return ["--log=sqlite" if plan.log == "sqlite" else f"--etcd-binary={find_program('etcd')}"]


@dataclass(slots=True)
class LocalFederation(LocalLayout):
    """Creates the files for a tree of domains in a directory, and runs it. Use it as a context manager."""

    #: The host name or address with which `init` and `join` install controllers.
    advertised_host: str = "127.0.0.1"
    #: The quota and compaction options of separate etcd processes.
    etcd_storage_options: Sequence[str] = (
        "--quota-backend-bytes=8589934592",
        "--auto-compaction-mode=revision",
        "--auto-compaction-retention=10000",
    )
    #: The build that installs and starts a process, by process name: `DOMAIN/rN`, `agent/NODE` or `agent/RELAY`.
    builds: dict[str, Build] = field(default_factory=dict)
    #: The build of all other processes.
    default_build: Build = CURRENT_BUILD

    processes: dict[str, RunningProcess] = field(default_factory=dict)
    _installed: set[tuple[str, int]] = field(default_factory=set)
    _programs: dict[str, _Program] = field(default_factory=dict)

    def __enter__(self) -> Self:
        self.lay_out()
        self.install(self.plans[0].domain)
        return self

    def __exit__(self, *_: object) -> None:
        self.stop()

    # Installation.

    def install(self, domain: str, replica: int = 1) -> None:
        """Makes a replica a member of the federation, without starting it. Does nothing if it already is one.

        A new child needs its parent to be running, and an additional replica its own controller. Raises
        `TimeoutError` otherwise, and `AssertionError` if a command fails.
        """
        if (domain, replica) in self._installed:
            return
        plan = self.plan(domain)
        if self.setup is Setup.JOIN:
            if replica > 1:
                self._join_replica(domain, replica)
            elif plan.parent:
                self._join_child(plan)
            else:
                self._init(plan)
            self._apply_plan(plan, replica)
        elif plan.parent and replica == 1:
            with self._ready_client(plan.parent) as parent:
                parent.call(self.registration(domain))
        self._installed.add((domain, replica))

    def host_options(self, domain: str, replica: int = 1) -> list[str]:
        """The options of `init` and `join` that select a replica's addresses and directories."""
        host = self.host_dir(domain, replica)
        return [
            f"--host={self.advertised_host}",
            f"--port={self.address(domain, replica).rpartition(':')[2]}",
            f"--enrollment-port={self.enrollment_address(domain, replica).rpartition(':')[2]}",
            f"--config-dir={host}",
            f"--data-root={host}",
            f"--backup-dir={host / 'backups'}",
            "--no-start",
        ]

    def _init(self, plan: DomainPlan) -> None:
        offline = self.directory / "offline"
        self.run(
            f"{plan.domain}/init",
            *("controller.main", "init", plan.domain, f"--trust-domain={TRUST_DOMAIN}"),
            *(f"--admin={OPERATOR}", f"--offline-dir={offline}"),
            *self.host_options(plan.domain),
            *_log_options(plan),
            *plan.install_options,
            build=self.build_of(f"{plan.domain}/r1"),
        )
        file = offline / "passphrase"  # Keys in an HSM have none.
        passphrase = file.read_bytes().strip() if file.exists() else None
        root = read_ca(offline, passphrase, datetime.now(UTC), read_ca_key)
        self._certificates = LocalCertificates(self.directory / "certificates", (), root)
        self._adopt_ca(plan.domain)

    def _join_child(self, plan: DomainPlan) -> None:
        domain, name, build = plan.domain, f"{plan.domain}/join", self.build_of(f"{plan.domain}/r1")
        spec = enrollment_pb2.JoinTokenSpec(
            kind=enrollment_pb2.ENROLLMENT_KIND_CONTROLLER, name=domain, level=plan.declaration().level
        )
        join = ["controller.main", "join", self._create_token(plan.parent, spec)]
        join += [*self.host_options(domain), *_log_options(plan), *plan.install_options]
        if plan.air_gapped:
            request, answer = (self.directory / f"{domain}.{file}" for file in ("request", "answer"))
            self.run(name, *join, f"--request-out={request}", build=build)
            admit = ("souverix.cli.main", "pki", "admit", str(request), f"--out={answer}")
            self.run(name, *admit, build=self.build_of(f"{plan.parent}/r1"))
            join.append(f"--answer={answer}")
        self.run(name, *join, build=build)
        self._adopt_ca(domain)
        self._declare(plan)

    def _declare(self, plan: DomainPlan) -> None:
        """Changes a newly joined domain where its plan differs from the defaults of `join`."""
        domain, wanted = plan.domain, plan.declaration()
        with self.client(plan.parent) as parent:
            joined = parent.call(domain_pb2.GetDomainRequest(name=f"domains/{domain}")).domain
            record = joined.authority.record
            if joined.spec.kind != wanted.spec.kind:
                changed = domain_pb2.Domain(name=joined.name, spec=wanted.spec)
                parent.call(domain_pb2.UpdateDomainRequest(domain=changed, update_mask={"paths": ["spec.kind"]}))
            if (record.autonomy, record.sync) != (wanted.autonomy, wanted.sync):
                parent.call(
                    domain_pb2.ChangeAuthorityRequest(domain=domain, autonomy=wanted.autonomy, sync=wanted.sync)
                )
            if record.master_of_record != wanted.master_of_record:
                parent.call(
                    domain_pb2.TransferAuthorityRequest(
                        domain=domain,
                        to_controller=wanted.master_of_record,
                        force=True,
                        reason="the domain's controller has not started yet",
                    )
                )

    def _join_replica(self, domain: str, replica: int) -> None:
        spec = enrollment_pb2.JoinTokenSpec(kind=enrollment_pb2.ENROLLMENT_KIND_REPLICA, name=f"r{replica}")
        token = self._create_token(domain, spec)
        options = self.host_options(domain, replica)
        if self.plan(domain).log == "embedded":
            options.append(f"--member-port={self._port(f'{domain}/r{replica}/member')}")
        build = self.build_of(f"{domain}/r{replica}")
        self.run(f"{domain}/join", "controller.main", "join", token, *options, build=build)

    def enroll(self, domain: str, kind: Kind, name: str) -> Path:
        """Returns the certificate directory of a node or relay. With `Setup.JOIN`, a new one enrolls with a token."""
        tls = self.certificates.leaf_path(domain, kind, name)
        if tls.exists() or self.setup is not Setup.JOIN:
            return self.certificates.leaf(domain, kind, name)
        spec = enrollment_pb2.JoinTokenSpec(kind=f"ENROLLMENT_KIND_{kind.name}", node=name)
        self.run(
            f"enroll/{name}",
            *("souverix.node.main", "enroll", f"--node={name}", f"--tls={tls}"),
            f"--token={self._create_token(domain, spec)}",
            f"--controller={self.enrollment_address(domain, self.wait_for_leader(domain))}",
            build=self.build_of(f"agent/{name}"),
        )
        return tls

    def _adopt_ca(self, domain: str) -> None:
        """Lets the lab issue user certificates with the CA that `init` or `join` has created."""
        authority = KeyStore(self.data_dir(domain)).load_ca(datetime.now(UTC))
        assert authority is not None
        self.certificates.add(authority)

    def _create_token(self, domain: str, spec: enrollment_pb2.JoinTokenSpec) -> str:
        with self._ready_client(domain) as client:
            return client.call(enrollment_pb2.CreateJoinTokenRequest(spec=spec)).full_token

    def _ready_client(self, domain: str) -> Client:
        self.wait_for_authority(domain)
        return self.client(domain)

    def run(self, name: str, module: str, *arguments: str, build: Build | None = None) -> str:
        """Runs one of our programs to completion, and returns the log of all runs with this `name`.

        Raises `AssertionError` with that log if the program fails.
        """
        build = build or self.default_build
        running = start_process(self.directory, name, build.command(module, *arguments), build.environment)
        try:
            code = running.process.wait(2 * START_TIMEOUT_S)
        finally:
            running.stop()
        log = running.log_path.read_text()
        assert code == 0, f"{name} failed: {log}"
        return log

    # Processes.

    def start_all(self) -> None:
        """Starts every etcd and every replica, and waits until all serve and know their place in the tree.

        An air-gapped domain learns its place only from its first bundle.
        """
        for plan in self.plans:
            self.start_etcd(plan.domain)
        for plan in self.plans:
            for replica in range(1, plan.replicas + 1):
                self.start_controller(plan.domain, replica)
        for plan in self.plans:
            self.wait_for_leader(plan.domain)
            if not plan.air_gapped:
                for replica in range(1, plan.replicas + 1):
                    self.wait_for_authority(plan.domain, replica=replica)

    def start_etcd(self, domain: str) -> RunningProcess | None:
        """Starts a domain's etcd. Returns None if the domain does not use one, or it is managed externally."""
        if self.plan(domain).log != "etcd" or domain in self.etcd_addresses:
            return None
        return self.start_etcd_member(domain, [domain])

    def start_etcd_member(self, member: str, members: Sequence[str]) -> RunningProcess:
        """Starts one of the `members` of an etcd cluster as process `MEMBER/etcd`, at `etcd_endpoint(member)`."""
        peers = {name: f"127.0.0.1:{self._port(f'{name}/etcd-peer')}" for name in members}
        client, peer = self.etcd_endpoint(member), peers[member]
        command = [
            find_program("etcd"),
            f"--name={member}",
            f"--data-dir={self.directory / (member + '-etcd')}",
            f"--listen-client-urls=http://{client}",
            f"--advertise-client-urls=http://{client}",
            f"--listen-peer-urls=http://{peer}",
            f"--initial-advertise-peer-urls=http://{peer}",
            "--initial-cluster=" + ",".join(f"{name}=http://{peers[name]}" for name in members),
            *self.etcd_storage_options,
        ]
        return self._start(f"{member}/etcd", command)

    def start_controller(self, domain: str, replica: int = 1, module: str = "controller.main") -> RunningProcess:
        """Starts one replica, and installs it first if necessary. `module` runs instead of the controller."""
        self.install(domain, replica)
        config = self.config_path(domain, replica)
        program = _Program(module, ["run", "--config", str(config)], allocator_environment())
        return self._start_in_build(f"{domain}/r{replica}", program)

    def start_agent(
        self,
        domain: str,
        node: str,
        *options: str,
        server: str = "",
        name: str = "",
        tls: Path | None = None,
        module: str = "souverix.node.main",
    ) -> RunningProcess:
        """Starts an agent as a node of a domain.

        `server` is dialled instead of the domain's replicas. `name` distinguishes a second agent of the same node.
        `tls` is the directory of a certificate that replaces the node's own. `module` runs instead of the agent.
        """
        name = name or node
        arguments = [
            "run",
            "--node",
            node,
            "--controller",
            server or self.server(domain),
            "--state-dir",
            str(self.directory / f"agent-{name}"),
            *(["--tls", str(tls)] if tls else self._tls_option(domain, Kind.NODE, node)),
            *options,
        ]
        return self._start_in_build(f"agent/{name}", _Program(module, arguments))

    def start_relay(
        self,
        domain: str,
        relay: str,
        *options: str,
        server: str = "",
        tls: Path | None = None,
        state_dir: Path | None = None,
    ) -> RunningProcess:
        """Starts a relay for a domain.

        `server` is dialled instead of the domain's replicas. `tls` and `state_dir` replace the relay's own directories.
        """
        arguments = [
            "relay",
            "--node",
            relay,
            "--listen",
            self.relay_address(relay),
            "--controller",
            server or self.server(domain),
            "--state-dir",
            str(state_dir or self.directory / f"relay-{relay}"),
            *(["--tls", str(tls)] if tls else self._tls_option(domain, Kind.RELAY, relay)),
            *options,
        ]
        return self._start_in_build(f"agent/{relay}", _Program("souverix.node.main", arguments))

    def relay_address(self, relay: str) -> str:
        """The address of a relay for its agents."""
        return f"127.0.0.1:{self._port(f'relay/{relay}')}"

    def create_nodes(self, domain: str, nodes: Sequence[str], spec: node_pb2.NodeSpec) -> None:
        """Creates nodes as an operator. Call it before their agents start, to give them tags or labels."""
        with self.channel(domain, self.wait_for_leader(domain)) as channel:
            stub = node_pb2_grpc.NodeServiceStub(channel)
            for node in nodes:
                request = node_pb2.CreateNodeRequest(domain=domain, node_id=node, spec=spec)
                stub.CreateNode(request, timeout=START_TIMEOUT_S)

    def start_simulated_agents(
        self, domain: str, count: int, seed: int = 1, *options: str, in_memory: bool = False
    ) -> RunningProcess:
        """Starts simulated nodes `<domain>-n1` … in one process.

        With `in_memory`, the nodes store no state. Otherwise their disk writes are serialized.
        """
        arguments = [
            "--count",
            str(count),
            "--prefix",
            f"{domain}-n",
            "--controller",
            self.server(domain),
            *([] if in_memory else ["--state-dir", str(self.directory / f"agents-{domain}")]),
            "--seed",
            str(seed),
            *options,
        ]
        if self.secured:
            arguments += ["--tls", str(self.certificates.leaf(domain, Kind.RELAY, "simulator"))]
            arguments += ["--ca-dir", str(self.certificates.authority(domain))]
        return self._start_in_build(f"agents/{domain}", _Program("souverix.fleetsim.main", arguments))

    def start_program(self, name: str, command: Sequence[str]) -> RunningProcess:
        """Starts another program, which `stop` stops too."""
        return self._start(f"agent/{name}", command)

    def _tls_option(self, domain: str, kind: Kind, name: str) -> list[str]:
        return ["--tls", str(self.enroll(domain, kind, name))] if self.secured else []

    def _start_in_build(self, name: str, program: _Program) -> RunningProcess:
        self._programs[name], build = program, self.build_of(name)
        command = build.command(program.module, *program.arguments)
        return self._start(name, command, {**program.environment, **build.environment})

    def _start(self, name: str, command: Sequence[str], environment: Mapping[str, str] | None = None) -> RunningProcess:
        running = self.processes[name] = start_process(self.directory, name, command, environment)
        return running

    def stop(self) -> None:
        """Stops everything: agents, then controllers, then etcds."""
        order = sorted(
            self.processes.values(), key=lambda p: (p.name.endswith("/etcd"), not p.name.startswith("agent"))
        )
        for process in order:
            if process.process.poll() is None:
                process.process.send_signal(signal.SIGCONT)
                if not process.name.endswith("/etcd"):
                    process.process.terminate()
        for process in order:
            process.stop()
        self.processes.clear()

    # Builds.

    def build_of(self, name: str) -> Build:
        """Returns the build that a process is started with."""
        return self.builds.get(name, self.default_build)

    def restart(self, name: str, build: Build) -> RunningProcess:
        """Stops a replica, agent or relay, and starts it with a build and the same arguments. Does not wait for it."""
        self.processes[name].stop()
        self.builds[name] = build
        return self._start_in_build(name, self._programs[name])

    def reported_version(self, name: str) -> str:
        """Returns the version that a replica reports, or that an agent or relay has logged last. Empty if none."""
        domain, _, replica = name.partition("/r")
        if name.startswith("agent/"):
            versions = _STARTED.findall(self.processes[name].log_path.read_text())
            return versions[-1] if versions else ""
        status = self.status(domain, int(replica))
        return status.version if status else ""

    def wait_for_version(self, name: str) -> None:
        """Waits until a replica, agent or relay reports the version of its build. Raises `AssertionError`."""
        version = self.build_of(name).version
        wait_until(lambda: self.reported_version(name) == version, f"{name} reports {version}", START_TIMEOUT_S)

    # Requests.

    def run_ctl(self, domain: str, *arguments: str, build: Build | None = None) -> subprocess.CompletedProcess[str]:
        """Runs a build's `souverixctl` as the operator, against a domain's controller. Does not check its exit code."""
        build, context = build or self.default_build, self.context(domain)
        settings = {
            "SOUVERIX_SERVER": context.server,
            "SOUVERIX_SERVER_NAME": context.server_name,
            "SOUVERIX_PRINCIPAL": context.principal,
            "SOUVERIX_TLS": context.tls,
            "SOUVERIX_TIMEOUT": f"{DEADLINE_S:.0f}s",
            "COLUMNS": "1000",
        }
        return subprocess.run(
            build.command("souverix.cli.main", *arguments),
            env={**os.environ, **settings, **build.environment},
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            check=False,
        )

    def context(self, domain: str, user: str = OPERATOR, of: str = "") -> Context:
        """Returns the client settings of a user for a domain's controller.

        `of` is the domain whose CA issues the user's certificate. The default is the root, or the domain itself if it
        is air-gapped.
        """
        of = of or (domain if self.plan(domain).air_gapped else self.plans[0].domain)
        return Context(
            server=self.server(domain),
            # A certificate includes the advertised host only if that is an IP address.
            server_name="" if is_ip_address(self.advertised_host) else self.certificates.server_name(domain),
            principal=f"user:{user}",
            tls=str(self.certificates.leaf(of, Kind.USER, user)) if self.secured else "",
            auto_renew=False,  # The lab issues and replaces these certificates itself.
            timeout_s=DEADLINE_S,
            retry_for_s=DEADLINE_S,
        )

    def client(self, domain: str, user: str = OPERATOR, of: str = "") -> Client:
        """Returns a client that finds the leader and retries. The parameters are those of `context`."""
        return Client(self.context(domain, user, of))

    def clients(self, domain: str, replica: int = 1) -> Clients:
        """Returns the root operator's stubs for one replica. They do not retry."""
        tls = self.certificates.client_tls(domain, of=self.plans[0].domain) if self.secured else None
        return Clients(self.address(domain, replica), tls)

    def client_tls(self, domain: str, user: str = OPERATOR) -> ClientTls | None:
        """TLS settings of a domain's own user for its controller; None if the federation uses no TLS."""
        return self.certificates.client_tls(domain, user) if self.secured else None

    def channel(self, domain: str, replica: int = 1, user: str = OPERATOR) -> grpc.Channel:
        """A channel to a replica, for a user of its domain."""
        return open_blocking_channel(self.address(domain, replica), (), self.client_tls(domain, user))

    def wait_for_leader(self, domain: str, timeout_s: float = START_TIMEOUT_S) -> int:
        """Waits until one replica is leader, and returns its number. Raises `TimeoutError`.

        The root's leader must also have written the genesis, because it refuses writes until then.
        """
        deadline = time.monotonic() + timeout_s
        is_root = not self.plan(domain).parent
        with self._polling_channels(domain, range(1, self.plan(domain).replicas + 1)) as channels:
            while time.monotonic() < deadline:
                for replica, channel in channels.items():
                    running = self.processes.get(f"{domain}/r{replica}")
                    if running is None or running.process.poll() is not None:
                        continue
                    status = _get_status(channel)
                    is_leader = status is not None and status.leader
                    if is_leader and (not is_root or _knows_authority(channel, domain)):
                        return replica
                time.sleep(0.05)
        raise TimeoutError(f"no replica of {domain} became leader; {self.last_lines(domain)}")

    def wait_for_authority(self, domain: str, timeout_s: float = START_TIMEOUT_S, replica: int | None = None) -> None:
        """Waits until a replica, by default any, knows its domain's place in the tree. Raises `TimeoutError`."""
        replicas = [replica] if replica else range(1, self.plan(domain).replicas + 1)
        deadline = time.monotonic() + timeout_s
        with self._polling_channels(domain, replicas) as channels:
            while time.monotonic() < deadline:
                if any(_knows_authority(channel, domain) for channel in channels.values()):
                    return
                time.sleep(0.05)
        raise TimeoutError(f"{domain} did not learn its authority; {self.last_lines(domain)}")

    @contextlib.contextmanager
    def _polling_channels(self, domain: str, replicas: Sequence[int]) -> Iterator[dict[int, grpc.Channel]]:
        """Yields a channel for each replica. Polls share it, because a TLS channel costs far more than an RPC."""
        tls = self.client_tls(domain)
        with contextlib.ExitStack() as stack:
            yield {
                replica: stack.enter_context(open_blocking_channel(self.address(domain, replica), _POLLING, tls))
                for replica in replicas
            }

    def status(self, domain: str, replica: int = 1) -> controller_pb2.GetStatusResponse | None:
        """The status of a replica, or None if it does not answer."""
        with self.channel(domain, replica) as channel:
            return _get_status(channel)

    def last_lines(self, domain: str) -> str:
        """The last lines of a domain's logs, for error messages."""
        ends = []
        for name, running in self.processes.items():
            if name.startswith(domain + "/") and running.log_path.exists():
                lines = running.log_path.read_text(errors="replace").splitlines()[-15:]
                ends.append(f"--- {name} (exit code {running.process.poll()})\n" + "\n".join(lines))
        return "\n".join(ends)


def _get_status(channel: grpc.Channel) -> controller_pb2.GetStatusResponse | None:
    stub = controller_pb2_grpc.ControllerServiceStub(channel)
    try:
        response: controller_pb2.GetStatusResponse = stub.GetStatus(controller_pb2.GetStatusRequest(), timeout=2)
    except grpc.RpcError:
        return None
    return response


def _knows_authority(channel: grpc.Channel, domain: str) -> bool:
    request = domain_pb2.GetDomainRequest(name=f"domains/{domain}")
    with contextlib.suppress(grpc.RpcError):
        return bool(domain_pb2_grpc.DomainServiceStub(channel).GetDomain(request, timeout=2).domain.authority.term_path)
    return False
