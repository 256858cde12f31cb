"""The federation under test: three levels with one node each, an air-gapped site, and a proxy on every link."""

import json
import shutil
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any, Protocol

import tomlkit

from souverix.client import Client
from souverix.trust.identity import Kind
from tools.chaos.schedule import DOMAINS, ETCD_MEMBERS, NODES, REGION, ROOT, SITE, ZONE
from tools.lab.builds import CURRENT_BUILD, Build
from tools.lab.clients import STEADY_LEASE_TTL_S
from tools.lab.federation import LocalFederation
from tools.lab.layout import DomainPlan
from tools.lab.link_proxy import LinkProxy

PLANS = (
    DomainPlan(ROOT, kind="global", level="global", log="sqlite"),
    DomainPlan(REGION, ROOT, kind="region", level="regional", replicas=3),
    DomainPlan(ZONE, REGION, log="sqlite"),
)
SITE_PLAN = DomainPlan(SITE, REGION, level="autonomous", sync_mode="manual", air_gapped=True, log="sqlite")
#: The name of each etcd member, by process name.
_MEMBERS = {name: name.removesuffix("/etcd") for name in ETCD_MEMBERS}
#: The domain and number of each connected replica, by process name.
REPLICAS = {
    f"{plan.domain}/r{number}": (plan.domain, number) for plan in PLANS for number in range(1, plan.replicas + 1)
}
#: The same, including the site's only replica.
ALL_REPLICAS = REPLICAS | {f"{SITE}/r1": (SITE, 1)}

#: The most commands that a run issues to one node.
COMMANDS_PER_NODE = 64
#: The script keeps running after its side effect, so that faults hit commands in progress.
SCRIPT = '#!/bin/sh\necho "$SOUVERIX_PARAM_KEY" >> "$0.log"\nsleep 2\n'
SCRIPT_NAME = "record"
DECLARATION = 'description = "Records that a command has started."\n[parameters.key]\n'

#: The limit for every wait. It only ends a run that is stuck, so it is far above what a busy machine needs.
PATIENCE_S = 300.0


class Retry(Protocol):
    """Repeats an attempt that raises `AssertionError` or `ApiError`, for up to `PATIENCE_S`."""

    def __call__[T](self, attempt: Callable[[], T]) -> T:
        """Returns the result of the first successful attempt."""


def command_key(node: str, number: int) -> str:
    """Returns the key of one of a node's commands, which its script receives as a parameter."""
    return f"{node}-command-{number}"


def replicas_of(domain: str) -> dict[str, int]:
    """Returns the numbers of a domain's replicas, by process name."""
    return {name: number for name, (owner, number) in REPLICAS.items() if owner == domain}


class Cluster:
    """Operates the processes in `directory`, which `build` installs and runs.

    With `planted`, they run with the bugs of `tools.chaos.planted`.
    """

    def __init__(self, directory: Path, *, planted: bool, build: Build = CURRENT_BUILD) -> None:
        self.federation = LocalFederation(
            directory, (*PLANS, SITE_PLAN), lease_ttl_s=STEADY_LEASE_TTL_S, heartbeat_interval_s=5, default_build=build
        )
        #: Additional settings for each node's agent.
        self.agent_settings: dict[str, dict[str, Any]] = {node: {} for node in NODES.values()}
        #: The proxies of each link, by the name of the side that dials.
        self.links: dict[str, list[LinkProxy]] = {}
        self._controller_module = "tools.chaos.planted.controller" if planted else "controller.main"
        self._agent_module = "tools.chaos.planted.agent" if planted else "souverix.node.main"
        self._script = directory / "scripts" / SCRIPT_NAME
        self._backup = directory / "backup.tar.age"

    @contextmanager
    def running(self, certificate_life_s: float) -> Iterator[None]:
        """Installs and starts everything, and stops it when the block ends."""
        federation, life_h = self.federation, certificate_life_s / 3600
        with ExitStack() as proxies, federation:

            def link(name: str, addresses: Sequence[str]) -> list[str]:
                self.links[name] = [proxies.enter_context(LinkProxy(address)) for address in addresses]
                return [proxy.endpoint for proxy in self.links[name]]

            self._script.parent.mkdir(mode=0o755)
            self._script.with_suffix(".toml").touch(mode=0o644)
            self._script.with_suffix(".toml").write_text(DECLARATION)
            self._script.write_text(SCRIPT)
            self._script.chmod(0o755)
            self._script.with_suffix(".log").touch()
            federation.etcd_addresses[REGION] = list(map(federation.etcd_endpoint, _MEMBERS.values()))
            for member in ETCD_MEMBERS:
                self.start(member)
            for plan in PLANS:
                domain = plan.domain
                federation.configure(domain, f"[ca]\nmachine_lifetime_h = {life_h}\ncontroller_lifetime_h = {life_h}")
                if plan.parent:
                    federation.parent_addresses[plan.controller] = link(domain, federation.addresses(plan.parent))
                for name, number in replicas_of(domain).items():
                    federation.install(domain, number)
                    if plan.log == "etcd":
                        endpoints = link(name, federation.etcd_addresses[domain])
                        for member, proxy in zip(ETCD_MEMBERS, self.links[name], strict=True):
                            self.links.setdefault(member, []).append(proxy)
                        federation.configure_replica(domain, number, f"log.endpoints = {json.dumps(endpoints)}")
                    self.start(name)
                    federation.wait_for_authority(domain, PATIENCE_S, number)
            federation.start_controller(SITE)
            for domain, node in NODES.items():
                link(f"agent/{node}", federation.addresses(domain))
                self.start(f"agent/{node}")
            yield

    def start(self, name: str) -> None:
        """Starts or restarts a process, without waiting for it."""
        if name in ETCD_MEMBERS:
            self.federation.start_etcd_member(_MEMBERS[name], list(_MEMBERS.values()))
        elif name in ALL_REPLICAS:
            domain, replica = ALL_REPLICAS[name]
            self.federation.start_controller(domain, replica, module=self._controller_module)
        else:
            self._start_agent(next(domain for domain in DOMAINS if name == f"agent/{NODES[domain]}"))

    def _start_agent(self, domain: str) -> None:
        federation, node = self.federation, NODES[domain]
        settings = {
            "enrollment": [federation.enrollment_address(domain, n) for n in replicas_of(domain).values()],
            "scripts": {"directories": [str(self._script.parent)]},
            **self.agent_settings[node],
        }
        config = federation.directory / f"{node}.toml"
        config.write_text(tomlkit.dumps(settings))
        server = ",".join(proxy.endpoint for proxy in self.links[f"agent/{node}"])
        federation.start_agent(domain, node, f"--config={config}", server=server, module=self._agent_module)

    @contextmanager
    def partitioned(self, link: str) -> Iterator[None]:
        """Resets the connections of a link, and rejects new ones until the block ends."""
        with ExitStack() as undo:
            for proxy in self.links[link]:
                proxy.cut()
                undo.callback(proxy.heal)
            yield

    def client(self, replica: str) -> Client:
        """Returns an administrator's client for reading from one replica. It does not retry."""
        domain, number = ALL_REPLICAS[replica]
        address = self.federation.address(domain, number)
        return Client(replace(self.federation.context(domain), server=address, retry_for_s=0))

    def call(self, domain: str, request: Any) -> Any:
        """Sends a request to a domain's controller as an administrator. Raises `ApiError`."""
        with self.federation.client(domain) as client:
            return client.call(request)

    def ctl(self, domain: str, *arguments: str, timeout_s: int = 60) -> None:
        """Runs `souverixctl` as an administrator, in the first replica's build. Raises `AssertionError` if it fails."""
        context = self.federation.context(domain)
        options = (f"--server={context.server}", f"--tls={context.tls}", f"--timeout={timeout_s}s")
        build = self.federation.build_of(f"{domain}/r1")
        self.federation.run("operator", "souverix.cli.main", *options, *arguments, build=build)

    def certificate_directories(self) -> dict[str, Path]:
        """Returns where each replica and node keeps its certificate."""
        federation = self.federation
        return {name: federation.data_dir(*replica) / "keys" for name, replica in REPLICAS.items()} | {
            node: federation.certificates.leaf_path(domain, Kind.NODE, node) for domain, node in NODES.items()
        }

    def executions(self) -> list[str]:
        """Returns the command key of every script execution so far."""
        return self._script.with_suffix(".log").read_text().split()

    def back_up(self, domain: str) -> None:
        """Takes the backup for `restore`."""
        self.ctl(domain, "backup", "create", f"--out={self._backup}")

    def destroy(self, domain: str) -> None:
        """Kills a domain's replicas and etcd, and deletes their data. Only the configuration remains."""
        federation = self.federation
        directories = {name: federation.data_dir(domain, n) for name, n in replicas_of(domain).items()}
        if domain == REGION:
            for name, member in _MEMBERS.items():
                directories[name] = federation.directory / f"{member}-etcd"
        for name in directories:
            federation.processes.pop(name).kill()
        for directory in directories.values():
            shutil.rmtree(directory)

    def restore(self, domain: str) -> None:
        """Restores the backup on every replica of a destroyed domain, without starting them."""
        federation = self.federation
        if domain == REGION:
            for member in ETCD_MEMBERS:
                self.start(member)
        for number in replicas_of(domain).values():
            federation.run(
                *("operator", "controller.main", "restore", str(self._backup)),
                f"--config={federation.config_path(domain, number)}",
                f"--key-file={federation.directory / 'offline' / 'backup-key.txt'}",
            )

    def confirm_membership(self, domain: str) -> None:
        """Ends a restored domain's recovery, with the proof from its first replica. Raises `AssertionError`."""
        config = f"--config={self.federation.config_path(domain, 1)}"
        log = self.federation.run("proof", "controller.main", "restore", "--print-proof", config)
        options = ("--reason=restore", "--yes", f"--restore-proof={log.splitlines()[-1]}")
        self.ctl(domain, "federation", "confirm-membership", *options)
