"""The addresses, directories and configuration files of a local federation."""

import enum
import tomllib
from collections.abc import Mapping, Sequence
from dataclasses import KW_ONLY, dataclass, field
from pathlib import Path
from typing import Any

import tomlkit

from controller.pki.signing import Ed25519Signer
from controller.replica.continuity import permit_log_creation
from controller.replica.genesis import create_genesis
from souverix.trust.certificates import to_der
from souverix.trust.identity import Kind
from souverix.v1 import authority_pb2, domain_pb2
from tools.lab.certificates import LocalCertificates
from tools.lab.processes import find_program, free_port

#: The first administrator of every federation that uses TLS.
OPERATOR = "operator"


class Setup(enum.Enum):
    """How the controllers of a federation are installed."""

    #: `souverix-controller init` and `join`, with mutual TLS and RBAC. This is the recommended setup.
    JOIN = enum.auto()
    #: Keys and certificates are created in advance, and children are registered by their public keys. Uses mutual TLS
    #: and RBAC. The CAs are old enough to issue certificates that have already expired.
    OFFLINE_CA = enum.auto()
    #: Like `OFFLINE_CA`, but without TLS and RBAC.
    PLAINTEXT = enum.auto()


@dataclass(frozen=True, slots=True)
class DomainPlan:
    """The plan of one domain, whose controller is `<domain>-control`."""

    domain: str
    parent: str = ""
    kind: str = "edge-zone"
    level: str = "local"
    replicas: int = 1
    #: Empty: the domain's own controller.
    master_of_record: str = ""
    can_modify_policies: bool = True
    can_deploy_versions: bool = True
    sync_mode: str = "continuous"
    #: The domain never has a link to its parent: nothing listens on the parent address in its configuration.
    air_gapped: bool = False
    #: "etcd" (one process per domain), "embedded" (the controller starts an etcd) or "sqlite".
    log: str = "etcd"
    #: 0: the controller's default.
    log_budget_mib: float = 0.0
    #: Additional options for the `init` or `join` that creates the domain.
    install_options: Sequence[str] = ()

    @property
    def controller(self) -> str:
        """Id of the controller."""
        return f"{self.domain}-control"

    def declaration(self) -> domain_pb2.RegisterChildRequest:
        """Returns what the parent declares about this domain, without the keys."""
        sync = authority_pb2.SyncStrategy(mode=_enum_name("SYNC_MODE", self.sync_mode))
        return domain_pb2.RegisterChildRequest(
            domain_id=self.domain,
            spec=domain_pb2.DomainSpec(kind=_enum_name("DOMAIN_KIND", self.kind)),
            level=_enum_name("AUTHORITY_LEVEL", self.level),
            master_of_record=self.master_of_record or self.controller,
            autonomy=authority_pb2.Autonomy(
                can_operate_isolated=True,
                can_modify_policies=self.can_modify_policies,
                can_deploy_versions=self.can_deploy_versions,
            ),
            sync=sync,
        )


@dataclass(slots=True)
class LocalLayout:
    """A tree of domains in a directory."""

    directory: Path
    #: Parents come before their children.
    plans: Sequence[DomainPlan]
    _: KW_ONLY
    setup: Setup = Setup.JOIN
    #: Both timers are long, so that a process that stalls on a busy machine loses neither its lease nor its links.
    lease_ttl_s: float = 60.0
    heartbeat_interval_s: float = 20.0
    #: Principals that are fleet administrators at every controller, in addition to `OPERATOR`.
    admins: Sequence[str] = ()
    #: With `Setup.OFFLINE_CA`: the domains whose controllers hold their CA's key, and so can enroll machines.
    enrolling: Sequence[str] = ()
    #: Child controller -> addresses that it dials for its parent, for example of a proxy. Overrides the real ones.
    parent_addresses: dict[str, list[str]] = field(default_factory=dict)
    #: The addresses of an external etcd, by domain. Such a domain starts no etcd process.
    etcd_addresses: dict[str, list[str]] = field(default_factory=dict)
    _overrides: dict[str, dict[str, Any]] = field(default_factory=dict)
    _ports: dict[str, int] = field(default_factory=dict)
    _keys: dict[str, Ed25519Signer] = field(default_factory=dict)
    _root: Ed25519Signer = field(default_factory=Ed25519Signer.generate)
    _certificates: LocalCertificates | None = None

    @property
    def secured(self) -> bool:
        """Whether connections use mutual TLS."""
        return self.setup is not Setup.PLAINTEXT

    @property
    def certificates(self) -> LocalCertificates:
        """The certificates of a secured federation. Raises `RuntimeError` before `lay_out`."""
        if self._certificates is None:
            raise RuntimeError("this federation has no certificates, or is not laid out yet")
        return self._certificates

    def plan(self, domain: str) -> DomainPlan:
        """The plan of a domain."""
        return next(plan for plan in self.plans if plan.domain == domain)

    def address(self, domain: str, replica: int = 1) -> str:
        """The address of a replica."""
        return f"127.0.0.1:{self._port(f'{domain}/r{replica}')}"

    def addresses(self, domain: str) -> list[str]:
        """The addresses of a domain's replicas."""
        return [self.address(domain, n + 1) for n in range(self.plan(domain).replicas)]

    def server(self, domain: str) -> str:
        """All addresses of a domain, in the format of `souverixctl --server`."""
        return ",".join(self.addresses(domain))

    def enrollment_address(self, domain: str, replica: int = 1) -> str:
        """The address at which a replica enrolls machines."""
        return f"127.0.0.1:{self._port(f'{domain}/r{replica}/enrollment')}"

    def etcd_endpoint(self, domain: str) -> str:
        """The address of a domain's etcd."""
        return f"127.0.0.1:{self._port(f'{domain}/etcd')}"

    def log_prefix(self, domain: str) -> str:
        """Prefix of a domain's log in its etcd."""
        return f"/souverix/{domain}"

    def host_dir(self, domain: str, replica: int = 1) -> Path:
        """The directory that stands in for a replica's host."""
        return self.directory / f"{domain}-r{replica}"

    def config_path(self, domain: str, replica: int = 1) -> Path:
        """The configuration file of a replica."""
        return self.host_dir(domain, replica) / f"{domain}.toml"

    def data_dir(self, domain: str, replica: int = 1) -> Path:
        """The data directory of a replica."""
        return self.host_dir(domain, replica) / domain

    def configure(self, domain: str, settings: str) -> None:
        """Merges `settings`, a TOML document, into the configuration of every replica of a domain.

        Replicas that are not installed yet get the settings when they are. Running replicas need a restart.
        """
        changes = tomllib.loads(settings)
        _merge(self._overrides.setdefault(domain, {}), changes)
        for replica in range(1, self.plan(domain).replicas + 1):
            if (path := self.config_path(domain, replica)).exists():
                _edit(path, changes)

    def configure_replica(self, domain: str, replica: int, settings: str) -> None:
        """Like `configure`, for a single replica that is already installed."""
        _edit(self.config_path(domain, replica), tomllib.loads(settings))

    def _apply_plan(self, plan: DomainPlan, replica: int) -> None:
        """Edits a new configuration file, as an operator would before the first start."""
        settings: dict[str, Any] = {
            "log": self._log_settings(plan),
            "agents": {"heartbeat_interval_s": self.heartbeat_interval_s},
        }
        admins = list(self.admins)
        # Otherwise, the operator's role comes from the binding that `init` has created.
        if self.setup is Setup.OFFLINE_CA or plan.air_gapped:
            admins.append(f"user:{OPERATOR}")
        if self.secured and admins:
            settings["access"] = {"admins": admins}
        if plan.parent:
            settings["parent"] = {"addresses": self._dialled(plan)}
        if self.setup is Setup.JOIN:
            # A scheduled backup and its restore drill would slow down every start.
            settings["backup"] = {"directory": ""}
        _merge(settings, self._overrides.get(plan.domain, {}))
        _edit(self.config_path(plan.domain, replica), settings)

    def _log_settings(self, plan: DomainPlan) -> dict[str, Any]:
        log: dict[str, Any] = {"kind": "sqlite", "lease_ttl_s": self.lease_ttl_s}
        if plan.log != "sqlite":
            log |= {"kind": "etcd", "prefix": self.log_prefix(plan.domain)}
        if plan.log == "etcd":
            log["endpoints"] = self.etcd_addresses.get(plan.domain) or [self.etcd_endpoint(plan.domain)]
        if plan.log == "embedded":
            log["etcd_binary"] = find_program("etcd")
        if plan.log_budget_mib:
            log["budget_mib"] = plan.log_budget_mib
        return log

    def _dialled(self, plan: DomainPlan) -> list[str]:
        if plan.air_gapped:
            return [f"127.0.0.1:{self._port(f'{plan.domain}/no-link')}"]
        return self.parent_addresses.get(plan.controller) or self.addresses(plan.parent)

    def _port(self, name: str) -> int:
        if name not in self._ports:
            self._ports[name] = free_port(taken=self._ports.values())
        return self._ports[name]

    # The setups whose keys are created in advance. With `Setup.JOIN`, each controller creates its own.

    def lay_out(self) -> None:
        """Creates the directory and, unless `init` and `join` will, the keys, genesis record and configuration."""
        self.directory.mkdir(parents=True, exist_ok=True)
        if self.setup is Setup.JOIN:
            return
        if self.secured:
            tree = [(plan.domain, plan.parent) for plan in self.plans]
            self._certificates = LocalCertificates(self.directory / "certificates", tree)
        for plan in self.plans:
            self._keys[plan.controller] = Ed25519Signer.generate()
            self._keys[plan.controller].save(self.signing_key(plan.domain))
        self._root.save(self.root_key)
        root = self.plans[0]
        genesis = create_genesis(self._root, self._keys[root.controller], root.controller, root.domain)
        (self.directory / "genesis.bin").write_bytes(genesis.SerializeToString())
        for plan in self.plans:
            for replica in range(1, plan.replicas + 1):
                self.host_dir(plan.domain, replica).mkdir()
                self.config_path(plan.domain, replica).write_text(tomlkit.dumps(self._config(plan, replica)))
                self._apply_plan(plan, replica)
        for replica in range(1, root.replicas + 1):  # Any of them may start first.
            permit_log_creation(self.data_dir(root.domain, replica))

    @property
    def root_key(self) -> Path:
        """The file of the root's private key. In production this key must be kept elsewhere."""
        return self.directory / "root.pem"

    def signing_key(self, domain: str) -> Path:
        """The file of a controller's signing key, which its replicas share."""
        return self.directory / f"{self.plan(domain).controller}.pem"

    def public_key(self, domain: str) -> str:
        """Returns a controller's public signing key, in the format of configuration files and `souverixctl`."""
        return self._keys[self.plan(domain).controller].public_key.hex()

    def registration(self, domain: str) -> domain_pb2.RegisterChildRequest:
        """Returns the request that registers a domain at its parent's controller."""
        request = self.plan(domain).declaration()
        request.public_key = bytes.fromhex(self.public_key(domain))
        if self.secured:
            request.ca_certificate = to_der(self.certificates.issuer(domain).certificate)
        return request

    def _config(self, plan: DomainPlan, replica: int) -> dict[str, Any]:
        domain = plan.domain
        listen = {"address": self.address(domain, replica)}
        trust = {"signing_key": str(self.signing_key(domain)), "root_public_key": self._root.public_key.hex()}
        config = {
            "controller": {
                "id": plan.controller,
                "domain": domain,
                "replica": f"r{replica}",
                "data_dir": str(self.data_dir(domain, replica)),
            },
            "listen": listen,
            "trust": trust,
            "agents": {"enrollment": "open"},
        }
        if self.secured:
            leaf = self.certificates.leaf(domain, Kind.CONTROLLER, plan.controller)
            config["tls"] = {"directory": str(leaf)}
        if domain in self.enrolling:
            listen["enrollment_address"] = self.enrollment_address(domain, replica)
            config["ca"] = {"directory": str(self.certificates.authority(domain))}
        if plan.parent:
            config["parent"] = {
                "controller": self.plan(plan.parent).controller,
                "public_key": self.public_key(plan.parent),
            }
        else:
            trust["genesis"] = str(self.directory / "genesis.bin")
            if self.secured:
                trust["certificate_authority"] = str(self.certificates.authority_file(domain))
        return config


def _enum_name(prefix: str, word: str) -> str:
    return f"{prefix}_{word.upper().replace('-', '_')}"


def _edit(path: Path, changes: Mapping[str, Any]) -> None:
    settings = tomllib.loads(path.read_text())
    _merge(settings, changes)
    path.write_text(tomlkit.dumps(settings))


def _merge(table: dict[str, Any], changes: Mapping[str, Any]) -> None:
    for name, value in changes.items():
        if isinstance(value, Mapping):
            _merge(table.setdefault(name, {}), value)
        else:
            table[name] = value
