"""A whole federation on this machine: etcds, controllers and agents as real processes on loopback.

Used by the demo, the tour, the end-to-end tests and the benchmarks. Files and addresses are in `layout`.
"""

from __future__ import annotations

import contextlib
import signal
import sys
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Self

import grpc

from souverix.trust.channels import ClientTls
from souverix.trust.identity import Kind
from souverix.v1 import controller_pb2, controller_pb2_grpc, domain_pb2, domain_pb2_grpc
from tools.lab.channels import open_blocking_channel
from tools.lab.layout import LocalLayout
from tools.lab.processes import RunningProcess, allocator_environment, find_program, start_process
from tools.lab.waiting import wait_until

#: Longest wait until a process is ready. A start takes about a second, and five times that on a loaded machine.
START_TIMEOUT_S = 60.0


@dataclass(slots=True)
class LocalFederation(LocalLayout):
    """Creates the files for a tree of domains in a directory, and runs it. Use it as a context manager."""

    processes: dict[str, RunningProcess] = field(default_factory=dict)

    def __enter__(self) -> Self:
        self.lay_out()
        return self

    def __exit__(self, *_: object) -> None:
        self.stop()

    # Processes.

    def start_processes(self) -> None:
        """Starts every etcd and every replica, without waiting."""
        for plan in self.plans:
            self.start_etcd(plan.domain)
        for plan in self.plans:
            for replica in range(1, plan.replicas + 1):
                self.start_controller(plan.domain, replica)

    def start_all(self) -> None:
        """Starts every etcd and every replica, and waits until all serve and know their place in the tree."""
        self.start_processes()
        for plan in self.plans:
            self.wait_for_master(plan.domain)
        for plan in self.plans:
            self.wait_for_authority(plan.domain)
            for replica in range(2, plan.replicas + 1):
                answers = partial(self.status, plan.domain, replica)
                wait_until(answers, f"replica {replica} of {plan.domain} answers")

    def start_etcd(self, domain: str) -> RunningProcess | None:
        """Starts a domain's etcd. Returns None if the domain does not use one, or others start it."""
        if self.plan(domain).log != "etcd" or domain in self.etcd_addresses:
            return None
        client, peer = self.etcd_endpoint(domain), f"127.0.0.1:{self._port(f'{domain}/etcd-peer')}"
        command = [
            find_program("etcd"),
            "--name=local",
            f"--data-dir={self.directory / (domain + '-etcd')}",
            f"--listen-client-urls=http://{client}",
            f"--advertise-client-urls=http://{client}",
            f"--listen-peer-urls=http://{peer}",
            f"--initial-advertise-peer-urls=http://{peer}",
            f"--initial-cluster=local=http://{peer}",
            "--quota-backend-bytes=8589934592",
        ]
        return self._start(f"{domain}/etcd", command)

    def start_controller(
        self,
        domain: str,
        replica: int = 1,
        module: str = "controller.main",
        python: str = sys.executable,
    ) -> RunningProcess:
        """Starts one replica. `module` runs instead of the controller. `python` can be that of another build."""
        command = [
            python,
            "-P",
            "-m",
            module,
            "run",
            "--config",
            str(self.config_path(domain, replica)),
        ]
        return self._start(f"{domain}/r{replica}", command, allocator_environment())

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
        `tls` is the directory of another certificate than the node's own. `module` runs instead of the agent.
        """
        name = name or node
        command = [
            sys.executable,
            "-P",
            "-m",
            module,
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
        return self._start(f"agent/{name}", command)

    def start_relay(
        self, domain: str, relay: str, *options: str, server: str = ""
    ) -> RunningProcess:
        """Starts a relay for a domain. `server` is dialled instead of the domain's replicas."""
        command = [
            sys.executable,
            "-P",
            "-m",
            "souverix.node.main",
            "relay",
            "--node",
            relay,
            "--listen",
            self.relay_address(relay),
            "--controller",
            server or self.server(domain),
            "--state-dir",
            str(self.directory / f"relay-{relay}"),
            *self._tls_option(domain, Kind.RELAY, relay),
            *options,
        ]
        return self._start(f"agent/{relay}", command)

    def relay_address(self, relay: str) -> str:
        """The address of a relay for its agents."""
        return f"127.0.0.1:{self._port(f'relay/{relay}')}"

    def start_simulated_agents(
        self, domain: str, count: int, seed: int = 1, *options: str
    ) -> RunningProcess:
        """Starts simulated nodes `<domain>-n1` … in one process."""
        command = [
            sys.executable,
            "-P",
            "-m",
            "souverix.fleetsim.main",
            "--count",
            str(count),
            "--prefix",
            f"{domain}-n",
            "--controller",
            self.server(domain),
            "--state-dir",
            str(self.directory / f"agents-{domain}"),
            "--seed",
            str(seed),
            *self._tls_option(domain, Kind.RELAY, "simulator"),
            *(["--authority", str(self.certificates.authority(domain))] if self.secured else []),
            *options,
        ]
        return self._start(f"agents/{domain}", command)

    def start_program(self, name: str, command: Sequence[str]) -> RunningProcess:
        """Starts another program, which `stop` stops too."""
        return self._start(f"agent/{name}", command)

    def _tls_option(self, domain: str, kind: Kind, name: str) -> list[str]:
        if not self.secured:
            return []
        return ["--tls", str(self.certificates.leaf(domain, kind, name))]

    def _start(
        self, name: str, command: Sequence[str], environment: Mapping[str, str] | None = None
    ) -> RunningProcess:
        running = self.processes[name] = start_process(self.directory, name, command, environment)
        return running

    def stop(self) -> None:
        """Stops everything: agents, then controllers, then etcds."""
        order = sorted(
            self.processes.values(),
            key=lambda p: (p.name.endswith("/etcd"), not p.name.startswith("agent")),
        )
        for process in order:
            if process.process.poll() is None:
                process.process.send_signal(signal.SIGCONT)
                if not process.name.endswith("/etcd"):
                    process.process.terminate()
        for process in order:
            process.stop()
        self.processes.clear()

    # Requests.

    def client_tls(self, domain: str, user: str = "operator") -> ClientTls | None:
        """TLS settings of a domain's own user for its controller; None if the federation uses no TLS."""
        return self.certificates.client_tls(domain, user) if self.secured else None

    def channel(self, domain: str, replica: int = 1, user: str = "operator") -> grpc.Channel:
        """A channel to a replica, for a user of its domain."""
        return open_blocking_channel(
            self.address(domain, replica), (), self.client_tls(domain, user)
        )

    def wait_for_master(self, domain: str, timeout_s: float = START_TIMEOUT_S) -> int:
        """Waits until one replica is master, and returns its number. Raises `TimeoutError`.

        The root's master must also have written the genesis, because it refuses writes until then.
        """
        deadline = time.monotonic() + timeout_s
        is_root = not self.plan(domain).parent
        while time.monotonic() < deadline:
            for replica in range(1, self.plan(domain).replicas + 1):
                running = self.processes.get(f"{domain}/r{replica}")
                if running is None or running.process.poll() is not None:
                    continue
                status = self.status(domain, replica)
                is_master = status is not None and status.leader
                if is_master and (not is_root or self._knows_authority(domain, replica)):
                    return replica
            time.sleep(0.05)
        raise TimeoutError(f"no replica of {domain} became master; {self.last_lines(domain)}")

    def wait_for_authority(self, domain: str, timeout_s: float = START_TIMEOUT_S) -> None:
        """Waits until a domain's controller knows its own place in the tree. Raises `TimeoutError`."""
        deadline = time.monotonic() + timeout_s
        while time.monotonic() < deadline:
            if self._knows_authority(domain, replica=1):
                return
            time.sleep(0.05)
        raise TimeoutError(f"{domain} did not learn its authority; {self.last_lines(domain)}")

    def wait_for_child(self, domain: str) -> None:
        """Waits until a domain's parent has declared it, which it does after its start. Raises `AssertionError`."""
        parent = self.plan(domain).parent
        wait_until(lambda: self._knows_authority(parent, 1, of=domain), f"{domain} at {parent}")

    def _knows_authority(self, domain: str, replica: int, of: str = "") -> bool:
        request = domain_pb2.GetDomainRequest(name=f"domains/{of or domain}")
        with contextlib.suppress(grpc.RpcError), self.channel(domain, replica) as channel:
            domains = domain_pb2_grpc.DomainServiceStub(channel)
            return bool(domains.GetDomain(request, timeout=2).domain.authority.term_path)
        return False

    def status(self, domain: str, replica: int = 1) -> controller_pb2.GetStatusResponse | None:
        """The status of a replica, or None if it does not answer."""
        with self.channel(domain, replica) as channel:
            stub = controller_pb2_grpc.ControllerServiceStub(channel)
            try:
                response: controller_pb2.GetStatusResponse = stub.GetStatus(
                    controller_pb2.GetStatusRequest(), timeout=2
                )
            except grpc.RpcError:
                return None
            return response

    def last_lines(self, domain: str) -> str:
        """The last lines of a domain's logs, for error messages."""
        ends = []
        for name, running in self.processes.items():
            if name.startswith(domain + "/") and running.log_path.exists():
                lines = running.log_path.read_text(errors="replace").splitlines()[-15:]
                ends.append(f"--- {name} (exit code {running.process.poll()})\n" + "\n".join(lines))
        return "\n".join(ends)
