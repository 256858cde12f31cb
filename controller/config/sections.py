"""The settings of a replica: `souverix.settings.declaration` explains how they are declared.

`controller.config.file` reads the file, and checks what depends on several settings.
"""

from __future__ import annotations

import re
from dataclasses import dataclass, field
from datetime import timedelta
from pathlib import Path
from typing import Annotated

from controller.config.advisories import AdvisoriesSection
from controller.config.downstream import DownstreamSection
from controller.config.history import HistorySection
from controller.config.receivers import (
    SEVERITIES,
    AuditReceiverSection,
    Id,
    KindName,
    WebhookSection,
)
from controller.config.upstream import SyncSection
from controller.fleet.attention import rules
from controller.fleet.connectivity.spectrum import Thresholds
from controller.fleet.lifecycle.evidence import Automation
from souverix.payloads.link_limits import LinkLimits
from souverix.settings.addresses import Address, Host, LoopbackAddress, advertised
from souverix.settings.declaration import Rule, above_zero, at_least, one_of
from souverix.telemetry.settings import TelemetrySettings
from souverix.trust.authority import MAX_LEAF_LIFETIME
from souverix.trust.files import TrustFiles
from souverix.trust.principals import is_member
from souverix.trust.renewal import MAX_RECOVERY
from souverix.trust.tokens import TokenRules

_is_hex_key = re.compile("[0-9a-fA-F]{64}").fullmatch
PublicKey = Annotated[
    str, Rule("64 hexadecimal digits: an Ed25519 key", _is_hex_key, is_public=True)
]
_PRINCIPAL = Rule("a principal such as user:alice or oidc:alice@corp", is_member, is_public=True)
Filled = Annotated[str, Rule("text that is not empty", bool)]


class ConfigError(Exception):
    """A setting, or a file that it names, cannot be used. The message names the setting.

    Raise it `from` its cause: that decides whether a supervisor tries again (`souverix.trust.transient_errors`).
    """


@dataclass(frozen=True, slots=True)
class ControllerSection:
    """The identity of this controller and replica."""

    #: Id of the controller; the same for all its replicas.
    id: Id
    #: Id of the domain that it serves.
    domain: Id
    #: Directory for the data of this replica. Replicas never share it.
    data_dir: Path
    #: Id of this replica.
    replica: Id = "r1"


@dataclass(frozen=True, slots=True)
class ListenSection:
    """The addresses on which the controller listens."""

    #: Listener for agents, clients and other controllers.
    address: Address = "127.0.0.1:7400"
    #: Listener for users with tokens: TLS, without client certificates. Empty: no such listener.
    user_address: Address = ""
    #: Listener for channelz. Empty: no such listener.
    admin_address: LoopbackAddress = ""
    #: Plain HTTP listener for the health checks `/livez`, `/readyz` and `/leader`. Empty: no such listener.
    health_address: Address = ""
    #: Listener for machines without a certificate, or with an expired one. Empty: no such listener.
    enrollment_address: Address = ""
    #: DNS name or IP address by which others reach this replica. Empty: the host of each listener's address.
    host: Host = ""

    def advertised(self, address: str) -> str:
        """Returns the address at which others reach a listener. Empty: there is none, or it is unknown."""
        return advertised(address, self.host)


@dataclass(frozen=True, slots=True)
class EtcdAccessSection:
    """How to reach an external etcd."""

    #: PEM file with the trusted roots. It switches TLS on.
    ca: str = ""
    #: PEM file with the client certificate.
    cert: str = ""
    #: PEM file with its key.
    key: str = ""
    #: Name of the etcd user. Empty: etcd asks for none.
    user: str = ""
    #: File with the user's password.
    password_file: str = ""
    #: Accept etcd versions that can lose acknowledged data when they are killed (3.5.0 to 3.5.2).
    allow_lossy_versions: bool = False


@dataclass(frozen=True, slots=True)
class LogSection:
    """Where the event log is stored."""

    #: The store.
    kind: Annotated[str, one_of("etcd", "sqlite")] = "etcd"
    #: Members of an external etcd. Empty, with kind "etcd": the controller starts and supervises its own etcd.
    endpoints: tuple[str, ...] = ()
    #: Makes the controller's own etcd a member of one cluster of all replicas: where the other members reach it.
    #: `souverix-controller move-log` and `join` set it, and it must not change. Empty: no such cluster.
    member_address: Address = ""
    #: What the keys in etcd begin with. All replicas of a controller use the same.
    prefix: str = "/souverix"
    #: Program that the controller starts as its own etcd.
    etcd_binary: str = "etcd"
    #: A leader that dies or hangs is replaced after this time.
    lease_ttl_s: Annotated[float, at_least(1)] = 5.0
    #: How much of the log the store may hold, in MiB. Above it, the older half is kept in the archive only. The default
    #: is an eighth of etcd's default quota: etcd's file also holds what is not compacted yet, and never shrinks on a
    #: shared etcd.
    budget_mib: Annotated[float, at_least(1)] = 256.0
    #: Quota of an external etcd that does not report it (3.4 and 3.5), in GiB. It only decides when the controller
    #: warns. The default is etcd's.
    assumed_quota_gib: Annotated[float, at_least(0.01)] = 2.0
    #: Directory of the archive. Replicas on one machine may share it. Empty: a directory in data_dir.
    archive_dir: str = ""
    #: Id of a lost log that the root's controller may give up, as its refusal to start names it. No other log is given
    #: up.
    abandon: str = ""
    access: EtcdAccessSection = field(default_factory=EtcdAccessSection)

    @property
    def is_supervised_etcd(self) -> bool:
        """Whether the controller runs `etcd_binary`, alone or as a cluster member."""
        return self.kind == "etcd" and not self.endpoints


@dataclass(frozen=True, slots=True)
class TrustSection:
    """Signing keys, the root of trust and the bundle key."""

    #: Public key of the root, in hexadecimal.
    root_public_key: PublicKey
    #: PEM file with the controller's first Ed25519 signing key. Later ones are in data_dir/keys. Absent: all are there.
    signing_key: Path | None = None
    #: The signed genesis record. Only for the root's controller.
    genesis: str = ""
    #: PEM file with the certificates of the own domain's authority. Only for the root's controller. It is read
    #: until the log has that authority. Empty: until then, the own certificate chain counts.
    certificate_authority: str = ""
    #: PEM file with the X25519 key to which bundles for this controller are encrypted. Replicas share it. Empty:
    #: bundles are not encrypted.
    bundle_key: str = ""
    #: File with the chain of roots from `root_public_key` to the genesis. Empty: that key itself signed the genesis.
    root_chain: str = ""


@dataclass(frozen=True, slots=True)
class TlsSection:
    """Certificates. With them, the controller uses mutual TLS, except for users, enrollment and channelz."""

    #: Directory with identity.pem and roots.pem, as created by `souverixctl pki issue`. What the controller renews is
    #: in data_dir/keys. If this section names no files, all are there.
    directory: str = ""
    #: PEM file with the certificate chain. Use it with `key` and `roots`, instead of `directory`.
    certificate: str = ""
    #: PEM file with the key.
    key: str = ""
    #: PEM file with the trusted roots.
    roots: str = ""

    @property
    def files(self) -> TrustFiles | None:
        """The files of the certificates, the key and the roots; None if none are named."""
        if self.directory:
            return TrustFiles.in_directory(Path(self.directory))
        paths = (self.certificate, self.key, self.roots)
        return TrustFiles(*map(Path, paths)) if self.certificate else None


@dataclass(frozen=True, slots=True)
class CaSection:
    """The certificate authority of the own domain, if this controller issues certificates for it."""

    #: Directory with ca-key.pem, ca.pem and roots.pem, as created by `souverixctl pki issue-ca`. An authority in
    #: data_dir/keys counts instead. Empty: it is there.
    directory: str = ""
    #: File whose first line is the passphrase of the key. Empty: the key is not encrypted.
    passphrase_file: str = ""
    #: The pkcs11: URI of the key, with module-path and pin-source; the same at all replicas. The leader moves a key
    #: that is in a file there. Empty: the key stays where it is.
    key: str = ""
    #: Lifetime of the certificates of nodes and relays, in hours. They are renewed after two thirds of it.
    machine_lifetime_h: Annotated[float, above_zero(MAX_LEAF_LIFETIME / timedelta(hours=1))] = 24.0
    #: Lifetime of the certificates that the controller issues to itself, in hours. A certificate with a longer lifetime
    #: is renewed as if it had this one.
    controller_lifetime_h: Annotated[float, above_zero(MAX_LEAF_LIFETIME / timedelta(hours=1))] = (
        168.0
    )
    #: How many days after its expiry a certificate can still be renewed at the enrollment listener. Someone who finds
    #: an old disk can do this, too, so it should not be longer than machines are offline.
    recovery_days: Annotated[float, above_zero(MAX_RECOVERY.days)] = 90.0


@dataclass(frozen=True, slots=True)
class ParentSection:
    """The controller above this one."""

    #: Id of the controller.
    controller: Id
    #: Addresses of all its replicas.
    addresses: Annotated[tuple[Address, ...], Rule("at least one address", bool)]
    #: Ed25519 public key of the parent's controller, in hexadecimal. Needed if the first contact is a bundle, because
    #: the log does not hold the key yet. Empty: bundles are accepted only once the log holds the key.
    public_key: PublicKey = ""


@dataclass(frozen=True, slots=True)
class AgentsSection:
    """Settings for the agents of nodes."""

    #: How machines that no operator has named are admitted. "open": any join token admits a machine at once, and an
    #: unknown node with a manually issued certificate is created, without attributes, when it connects. "known": a
    #: machine whose token names no node waits for approval, and unknown nodes cannot connect.
    enrollment: Annotated[str, one_of("known", "open")] = "known"
    #: How often agents send a heartbeat, as long as `max_heartbeats_per_s` allows it. Nearly all bytes of an idle link
    #: are heartbeats.
    heartbeat_interval_s: Annotated[float, at_least(0.1)] = 2.5
    #: Heartbeats per second of all nodes together. With more nodes the interval grows, up to a minute, and a lost node
    #: is noticed later. The default takes about a tenth of a core: 2.5 s up to 625 nodes, and 40 s for 10,000.
    max_heartbeats_per_s: Annotated[float, at_least(0.1)] = 250.0
    #: Most nodes that are connected at once, directly or through relays. A relay's own node is one of them.
    max_links: int = 10_000
    #: Most nodes with a backlog that are admitted per second. Absent: as many as the controller can take. Set it only
    #: to spare something else, such as a thin uplink.
    reconnect_limit_per_s: Annotated[float, at_least(0.1)] | None = None
    #: The same for nodes without a backlog.
    arrivals_per_s: Annotated[float, at_least(0.1)] | None = None
    #: How many replays of more than 64 reports may run at once. It bounds the memory for staged reports.
    max_replays: Annotated[int, at_least(1)] = 32
    #: What one node may add to the logs in the long run, in KiB per second. It has this much for reports, and as much
    #: for blobs. The default is above what an agent with the default interval and the largest state sends.
    budget_kib_per_s: Annotated[float, at_least(0.01)] = 2.0
    #: What it may add at once, in MiB. After an absence, it may also add what its rate has earned meanwhile.
    budget_burst_mib: Annotated[float, at_least(0.01)] = 8.0


@dataclass(frozen=True, slots=True)
class PayloadsSection:
    """The content of artifacts that this replica stores."""

    #: How much disk space payloads may take, in GiB. Above it, those that were fetched from the parent are removed, the
    #: least recently used first. Uploaded ones stay until they are deleted.
    max_gib: Annotated[float, at_least(0.01)] = 20.0


@dataclass(frozen=True, slots=True)
class BackupSection:
    """Backups of this replica on a schedule, and the key for which all of its backups are encrypted."""

    #: Directory for the backups, best on another disk or host. Empty: none are made on a schedule.
    directory: str = ""
    #: Time between two backups, in hours. Each is a complete copy. It is restored on trial at once.
    interval_h: Annotated[float, above_zero(24 * 366)] = 24.0
    #: How many backups are kept. Older ones are deleted after a newer one was restored on trial.
    keep: Annotated[int, at_least(1)] = 7
    #: Public key of age (age1…), as `souverixctl backup new-key` prints it. Backups are encrypted for it, and only
    #: then have private keys and passwords. Keep its private key on another host. Empty: they are not encrypted.
    encrypt_to: str = ""


@dataclass(frozen=True, slots=True)
class OidcSection:
    """The OpenID provider whose tokens are accepted at `listen.user_address`."""

    #: Name of the provider in principals and groups, such as "corp" in oidc:alice@corp. Use the same at all
    #: controllers.
    name: Id
    #: Exact value of the claim `iss`.
    issuer: Filled
    #: A value that the claim `aud` must contain.
    audience: Filled
    #: JSON file with the provider's public keys (JWKS). Then only these count, and the file is checked for changes
    #: every second. Absent: the controller fetches the keys from the issuer.
    jwks: Path | None = None
    #: PEM file with the trusted roots for fetching them. Empty: those of this host.
    ca: str = ""
    #: Claim with the user's name. Users must not be able to change it.
    name_claim: Filled = "sub"
    #: Claim with the user's groups. Empty: groups are not read.
    groups_claim: str = "groups"
    #: How far the provider's clock may differ. Clocks that differ by more than five minutes are wrong.
    clock_skew_s: Annotated[float, at_least(0, 300)] = 60.0
    #: Longest accepted lifetime of a token, in seconds. The default is a working day, because a token cannot be revoked
    #: before it expires.
    max_lifetime_s: Annotated[float, at_least(1, 7 * 24 * 3600)] = 12 * 3600.0

    @property
    def rules(self) -> TokenRules:
        """Returns the rules by which tokens are accepted."""
        return TokenRules(
            provider=self.name,
            issuer=self.issuer,
            audience=self.audience,
            name_claim=self.name_claim,
            groups_claim=self.groups_claim,
            clock_skew=timedelta(seconds=self.clock_skew_s),
            max_life=timedelta(seconds=self.max_lifetime_s),
        )


@dataclass(frozen=True, slots=True)
class AccessSection:
    """Who may call which methods."""

    #: "enforce": role bindings are enforced. "off": everybody may call everything. Empty: enforced with TLS, off
    #: without.
    mode: Annotated[str, one_of("enforce", "off")] = ""
    #: Principals that are fleet-admin at this controller. Somebody must grant the first roles.
    admins: tuple[Annotated[str, _PRINCIPAL], ...] = ()
    #: Without this section, no provider's tokens are accepted.
    oidc: OidcSection | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class DomainConnectivitySection(Thresholds):
    """Thresholds for the nodes of one domain. All settings of [connectivity] are possible, and are the defaults."""

    #: Id of the domain.
    domain: Id


@dataclass(frozen=True, slots=True)
class ConnectivitySection(Thresholds):
    """The thresholds at which a node's connectivity mode changes."""

    domains: tuple[DomainConnectivitySection, ...] = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class DomainLifecycleSection(Automation):
    """Settings for the nodes of one domain. All settings of [lifecycle] are possible, and are the defaults."""

    #: Id of the domain.
    domain: Id


@dataclass(frozen=True, slots=True)
class LifecycleSection(Automation):
    """Who moves nodes to their next lifecycle stage: the controller, by evidence ("automatic"), or operators and their
    programs ("by-operator").
    """

    domains: tuple[DomainLifecycleSection, ...] = ()


@dataclass(frozen=True, slots=True)
class AttentionKindSection:
    """The weight of one kind of item."""

    #: The kind, as `souverixctl get attention` shows it.
    kind: KindName
    #: 10 is normal. 0: no such items.
    weight: float


@dataclass(frozen=True, slots=True)
class AttentionDomainSection:
    """The weight of items in one domain and the domains below it, compared with other domains."""

    #: Id of the domain.
    domain: Id
    #: 1 is normal.
    weight: float


@dataclass(frozen=True, slots=True)
class AttentionSection:
    """Grouping and weights of the attention queue."""

    #: More items of one kind in one domain are shown as a group, because they probably have a common cause.
    group_threshold: Annotated[int, at_least(1)] = 20
    #: How long before its end a waiver is shown, so that somebody can fix the drift or extend the waiver.
    waiver_notice_s: float = rules.AttentionLimits().waiver_notice_s
    #: An item that nobody has handled in this time has twice the weight.
    age_doubles_after_s: Annotated[float, at_least(1)] = rules.AGE_DOUBLES_AFTER_S
    #: Most by which age multiplies the weight of an item.
    age_cap: Annotated[float, at_least(1)] = rules.AGE_CAP
    #: Weights of the severities low (1), medium (2), high (5) and critical (10).
    severities: dict[Annotated[str, one_of(*SEVERITIES)], float] = field(default_factory=dict)
    kinds: tuple[AttentionKindSection, ...] = ()
    domains: tuple[AttentionDomainSection, ...] = ()

    def limits(self) -> rules.AttentionLimits:
        """Returns the thresholds of items."""
        return rules.AttentionLimits(waiver_notice_s=self.waiver_notice_s)

    def weights(self) -> rules.AttentionWeights:
        """Returns the weights of items."""
        severities = {SEVERITIES[name]: weight for name, weight in self.severities.items()}
        return rules.AttentionWeights(
            {each.kind: each.weight for each in self.kinds},
            {**rules.SEVERITY_FACTORS, **severities},
            {each.domain: each.weight for each in self.domains},
            self.age_doubles_after_s,
            self.age_cap,
        )


@dataclass(frozen=True, slots=True)
class ControllerConfig:
    """The complete configuration of one replica."""

    controller: ControllerSection
    trust: TrustSection
    listen: ListenSection = field(default_factory=ListenSection)
    log: LogSection = field(default_factory=LogSection)
    history: HistorySection = field(default_factory=HistorySection)
    advisories: AdvisoriesSection = field(default_factory=AdvisoriesSection)
    #: Without this section, there is no TLS, and only loopback addresses are accepted.
    tls: TlsSection | None = None
    #: Without this section, this controller issues no certificates.
    ca: CaSection | None = None
    #: Only the root's controller has no parent.
    parent: ParentSection | None = None
    #: Without this section, the settings that the parent declared apply.
    sync: SyncSection | None = None
    downstream: DownstreamSection = field(default_factory=DownstreamSection)
    agents: AgentsSection = field(default_factory=AgentsSection)
    payloads: PayloadsSection = field(default_factory=PayloadsSection)
    uplink: LinkLimits = field(default_factory=LinkLimits)
    backup: BackupSection = field(default_factory=BackupSection)
    access: AccessSection = field(default_factory=AccessSection)
    connectivity: ConnectivitySection = field(default_factory=ConnectivitySection)
    telemetry: TelemetrySettings = field(default_factory=TelemetrySettings)
    attention: AttentionSection = field(default_factory=AttentionSection)
    lifecycle: LifecycleSection = field(default_factory=LifecycleSection)
    #: Only the leader sends.
    webhooks: tuple[WebhookSection, ...] = ()
    #: Without this section, audit entries are not sent.
    audit_receiver: AuditReceiverSection | None = None

    @property
    def archive_directory(self) -> Path:
        """Returns the directory of the log's archive."""
        configured = self.log.archive_dir
        return Path(configured) if configured else self.controller.data_dir / "archive"

    @property
    def blob_directory(self) -> Path:
        """Returns the directory of blobs."""
        return self.controller.data_dir / "values"

    @property
    def access_enforced(self) -> bool:
        """Returns whether roles are enforced."""
        return self.access.mode == "enforce" or (not self.access.mode and self.tls is not None)
