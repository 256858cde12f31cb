"""The sections of a replica's configuration file. See `souverix.settings.declaration` for how to declare a setting.

`controller.config.file` loads the file and validates constraints that span several settings.
"""

import re
from dataclasses import dataclass, field
from datetime import timedelta
from pathlib import Path
from typing import Annotated

from controller.config.history import HistorySection
from controller.config.receivers import SEVERITIES, AuditReceiverSection, Id, KindName, WebhookSection
from controller.fleet.attention import rules
from controller.fleet.connectivity.spectrum import Thresholds
from controller.fleet.lifecycle.evidence import Automation
from souverix.payloads.link_limits import LinkLimits
from souverix.settings.addresses import Address, Host, LoopbackAddress, advertised_address, is_safe_url
from souverix.settings.declaration import Rule, above_zero, at_least, one_of
from souverix.telemetry.settings import TelemetrySettings
from souverix.trust.ca import MAX_LEAF_LIFETIME
from souverix.trust.files import TrustFiles
from souverix.trust.principals import is_member
from souverix.trust.renewal import MAX_RECOVERY
from souverix.trust.tokens import TokenRules

_is_hex_key = re.compile("[0-9a-fA-F]{64}").fullmatch
PublicKey = Annotated[str, Rule("an Ed25519 public key as 64 hexadecimal digits", _is_hex_key, is_public=True)]
_PRINCIPAL = Rule("a principal such as user:alice or oidc:alice@corp", is_member, is_public=True)
NonEmptyString = Annotated[str, Rule("a non-empty string", bool)]


class ConfigError(Exception):
    """A setting, or a file that it refers to, is unusable. The message identifies the setting.

    Always chain the cause with `from`, because the cause determines whether the supervisor restarts the process
    (`souverix.trust.transient_errors`).
    """


@dataclass(frozen=True, slots=True)
class ControllerSection:
    """The identity of this controller and replica."""

    #: Controller ID. Must be the same on all replicas.
    id: Id
    #: ID of the domain that the controller serves.
    domain: Id
    #: This replica's data directory. Must not be shared with other replicas.
    data_dir: Path
    #: Replica ID.
    replica: Id = "r1"


@dataclass(frozen=True, slots=True)
class ListenSection:
    """The addresses on which the controller listens."""

    #: Listen address for agents, API clients and other controllers.
    address: Address = "127.0.0.1:7400"
    #: Listen address for users who authenticate with tokens. Uses TLS without client certificates. Disabled if empty.
    user_address: Address = ""
    #: Listen address for gRPC channelz. Disabled if empty.
    admin_address: LoopbackAddress = ""
    #: Plain HTTP listen address for the `/livez`, `/readyz` and `/leader` health checks. Disabled if empty.
    health_address: Address = ""
    #: Listen address for enrolling machines that have no certificate or an expired certificate. Disabled if empty.
    enrollment_address: Address = ""
    #: DNS name or IP address that this replica advertises. Defaults to the host part of each listen address.
    host: Host = ""

    def advertised_address(self, address: str) -> str:
        """Returns a listener's advertised address, or "" if the listener is disabled or its host is unknown."""
        return advertised_address(address, self.host)


@dataclass(frozen=True, slots=True)
class EtcdAccessSection:
    """TLS and authentication settings for an external etcd cluster."""

    #: PEM CA bundle that verifies the etcd servers. Setting it enables TLS.
    ca: str = ""
    #: PEM file containing the client certificate.
    cert: str = ""
    #: PEM file containing the client certificate's private key.
    key: str = ""
    #: etcd user name. Leave empty if etcd does not require password authentication.
    user: str = ""
    #: File containing the etcd user's password.
    password_file: str = ""
    #: Accept etcd versions that can lose acknowledged data when they are killed (3.5.0 to 3.5.2).
    allow_lossy_versions: bool = False


@dataclass(frozen=True, slots=True)
class LogSection:
    """Where the event log is stored."""

    #: The storage backend.
    kind: Annotated[str, one_of("etcd", "sqlite")] = "etcd"
    #: Endpoints of an external etcd cluster. If empty and `kind` is "etcd", the controller runs a managed etcd.
    endpoints: tuple[str, ...] = ()
    #: Peer address of this replica's managed etcd member, which forms a cluster with those of the other replicas. Set
    #: by `souverix-controller move-log` and `join`, and cannot be changed once the member has started. If empty, the
    #: managed etcd runs standalone.
    member_address: Address = ""
    #: etcd key prefix. Must be the same on all replicas.
    prefix: str = "/souverix"
    #: The executable to run as the managed etcd.
    etcd_binary: str = "etcd"
    #: TTL of the leader's lease. A standby takes over this long after the leader crashes or hangs.
    lease_ttl_s: Annotated[float, at_least(1)] = 5.0
    #: Maximum size of the event log in the backend, in MiB. When the log exceeds it, the older half is retained only in
    #: the archive. The default is one eighth of etcd's default quota, because etcd's database file also contains
    #: uncompacted data and never shrinks on a shared cluster.
    budget_mib: Annotated[float, at_least(1)] = 256.0
    #: Storage quota to assume for an external etcd that does not report it (3.4 and 3.5), in GiB. Used for warnings,
    #: and to limit the commits that are retained for lagging replicas. The default matches etcd's default.
    assumed_quota_gib: Annotated[float, at_least(0.01)] = 2.0
    #: Event log archive directory. Replicas on the same host may share it. Defaults to a subdirectory of data_dir.
    archive_dir: str = ""
    #: Allows the root controller to start without the lost event log that has this ID. The startup error shows the ID.
    #: Has no effect on any other log.
    abandon: str = ""
    access: EtcdAccessSection = field(default_factory=EtcdAccessSection)

    @property
    def is_supervised_etcd(self) -> bool:
        """Whether the controller runs `etcd_binary`, alone or as a cluster member."""
        return self.kind == "etcd" and not self.endpoints


@dataclass(frozen=True, slots=True)
class TrustSection:
    """Signing keys, the root of trust and the bundle key."""

    #: The federation's root public key, in hexadecimal.
    root_public_key: PublicKey
    #: PEM file containing the controller's initial Ed25519 signing key. Later keys are stored in data_dir/keys. If
    #: unset, the initial key is read from there too.
    signing_key: Path | None = None
    #: File containing the signed genesis record. Root controller only.
    genesis: str = ""
    #: PEM file containing the root domain's CA certificates. Root controller only. Used only until the CA has been
    #: recorded in the event log. If empty, the controller's own certificate chain is used.
    certificate_authority: str = ""
    #: PEM file containing the X25519 key that decrypts bundles for this controller. Must be the same on all replicas.
    #: If empty, bundles are not encrypted.
    bundle_key: str = ""
    #: File containing the chain of root keys from `root_public_key` to the key that signed the genesis record. Leave
    #: empty if they are the same key.
    root_chain: str = ""


@dataclass(frozen=True, slots=True)
class TlsSection:
    """TLS certificates. Enables mTLS on all gRPC listeners except those for users, enrollment and channelz."""

    #: Directory containing identity.pem and roots.pem, as created by `souverixctl pki issue`. Renewed certificates are
    #: stored in data_dir/keys. If this section specifies no files, all certificates are read from there.
    directory: str = ""
    #: PEM file containing the certificate chain. Set it together with `key` and `roots` as an alternative to
    #: `directory`.
    certificate: str = ""
    #: PEM file containing the private key. Unless this is the same file as `certificate`, you must renew the
    #: certificate yourself.
    key: str = ""
    #: PEM file containing the trusted root CAs.
    roots: str = ""

    @property
    def files(self) -> TrustFiles | None:
        """The certificate, key and root CA files, or None if the section does not specify any."""
        if self.directory:
            return TrustFiles.in_directory(Path(self.directory))
        paths = (self.certificate, self.key, self.roots)
        return TrustFiles(*map(Path, paths)) if self.certificate else None

    @property
    def is_renewed_externally(self) -> bool:
        """Whether the key is in a separate file, which means that an external tool renews the certificate."""
        return self.key != self.certificate


@dataclass(frozen=True, slots=True)
class CaSection:
    """The domain's CA. Required for the controller to issue certificates."""

    #: Directory containing ca-key.pem, ca.pem and roots.pem, as created by `souverixctl pki issue-ca`. A CA in
    #: data_dir/keys takes precedence, and is required if this setting is empty.
    directory: str = ""
    #: File whose first line is the CA key's passphrase. Leave empty if the key is not encrypted.
    passphrase_file: str = ""
    #: PKCS#11 URI of the CA key, including module-path and pin-source. Must be the same on all replicas. If the key is
    #: currently in a file, the leader moves it into the token. If empty, the key is not moved.
    key: str = ""
    #: Lifetime of node and relay certificates, in hours. Certificates are renewed after two thirds of their lifetime.
    machine_lifetime_h: Annotated[float, above_zero(MAX_LEAF_LIFETIME / timedelta(hours=1))] = 24.0
    #: Lifetime of the certificates that the controller issues to itself, in hours. A longer-lived certificate is
    #: renewed on the same schedule.
    controller_lifetime_h: Annotated[float, above_zero(MAX_LEAF_LIFETIME / timedelta(hours=1))] = 168.0
    #: Number of days after expiry during which a certificate can still be renewed through the enrollment listener.
    #: Anyone who obtains an old disk can do the same, so set this no higher than the longest expected outage.
    recovery_days: Annotated[float, above_zero(MAX_RECOVERY.days)] = 90.0


@dataclass(frozen=True, slots=True)
class ParentSection:
    """The parent controller."""

    #: ID of the parent controller.
    controller: Id
    #: Addresses of all the parent's replicas.
    addresses: Annotated[tuple[Address, ...], Rule("at least one address", bool)]
    #: The parent controller's Ed25519 public key, in hexadecimal. Required if the first sync is by bundle. If empty,
    #: bundles are rejected until the key has been replicated to the event log.
    public_key: PublicKey = ""
    #: With "manual", the controller does not connect to its parent until a bundle import or `federation sync-now` has
    #: delivered its domain's authority record. The setting has no effect after that. `join --answer` sets it.
    first_sync: Annotated[str, one_of("automatic", "manual")] = "automatic"


@dataclass(frozen=True, slots=True)
class SyncSection:
    """How a controller syncs with its parent."""

    #: When the controller connects to its parent.
    mode: Annotated[str, one_of("continuous", "periodic", "opportunistic", "manual")] = "continuous"
    #: The meaning depends on the mode: the interval between sessions ("periodic"), the longest expected time without a
    #: link ("opportunistic"), the maximum time between heartbeats ("continuous"), or the expected interval between
    #: syncs or bundles ("manual"). 0 selects the mode's default.
    frequency_s: float = 0.0
    #: Maximum number of events per batch. 0 selects the default.
    batch_size: int = 0


@dataclass(frozen=True, slots=True)
class DownstreamRules:
    """How a controller sends changes to a child over a persistent link."""

    #: Selects the changes that are sent immediately instead of waiting for `frequency_s`. With "push", these are all
    #: control lane changes, such as policies and rollouts. With "batch", they are only commands, trust changes and
    #: authority changes.
    mode: Annotated[str, one_of("push", "batch")] = "push"
    #: Maximum time that other changes are delayed for batching. 0 disables the delay.
    frequency_s: float = 0.0
    #: Maximum number of events per batch. 0 selects the default of 2000.
    batch_size: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class DomainDownstreamSection(DownstreamRules):
    """Overrides for one child domain. Accepts every [downstream] setting and inherits the values that it omits."""

    #: ID of the child domain.
    domain: Id


@dataclass(frozen=True, slots=True)
class DownstreamSection(DownstreamRules):
    """How a controller sends changes to its children over persistent links."""

    domains: tuple[DomainDownstreamSection, ...] = ()


@dataclass(frozen=True, slots=True)
class AgentsSection:
    """The connect queue, heartbeats and rate limits for node agents."""

    #: Join policy for machines that have not been registered in advance. With "open", any join token admits a
    #: machine immediately, and an unknown node with a manually issued certificate is registered, without attributes,
    #: when it connects. With "known", a machine whose token is not tied to a node waits for approval, and unknown nodes
    #: cannot connect.
    enrollment: Annotated[str, one_of("known", "open")] = "known"
    #: Interval between agent heartbeats, subject to `max_heartbeats_per_s`. Heartbeats account for nearly all traffic
    #: on an idle link.
    heartbeat_interval_s: Annotated[float, at_least(0.1)] = 2.5
    #: Maximum combined heartbeat rate of all nodes. To stay within it, the controller lengthens the interval up to one
    #: minute, which delays failure detection. The default uses about a tenth of a CPU core, and gives an interval of
    #: 2.5 s for up to 625 nodes and 40 s for 10,000.
    max_heartbeats_per_s: Annotated[float, at_least(0.1)] = 250.0
    #: Maximum number of connected nodes, whether direct or relayed. A relay's own node counts towards the limit.
    max_links: int = 10_000
    #: Maximum number of nodes with a report backlog to admit per second. If unset, only the controller's capacity
    #: limits the rate. Set it only to protect another resource, such as a slow uplink.
    reconnect_limit_per_s: Annotated[float, at_least(0.1)] | None = None
    #: Maximum number of nodes without a report backlog to admit per second.
    arrivals_per_s: Annotated[float, at_least(0.1)] | None = None
    #: Maximum number of concurrent replays of more than 64 reports. Limits the memory used for staged reports.
    max_replays: Annotated[int, at_least(1)] = 32
    #: Sustained rate at which one node may write to the event log, in KiB per second. Applies separately to reports and
    #: blobs. The default is enough for an agent that reports the largest possible state at the default interval.
    budget_kib_per_s: Annotated[float, at_least(0.01)] = 2.0
    #: Burst allowance per node, in MiB. A node that reconnects may also use the budget that accrued while it was
    #: offline.
    budget_burst_mib: Annotated[float, at_least(0.01)] = 8.0
    #: Interval at which a node's changed gauges, such as its battery charge, are sent upstream. State changes and
    #: crossed limits are always sent immediately. A shorter interval increases the load on every upstream controller.
    gauge_interval_s: Annotated[float, at_least(1)] = 3600.0


@dataclass(frozen=True, slots=True)
class PayloadsSection:
    """Storage for artifact payloads on this replica."""

    #: Disk quota for payloads, in GiB. When it is exceeded, payloads fetched from the parent are evicted, least
    #: recently used first. Uploaded payloads are never evicted.
    max_gib: Annotated[float, at_least(0.01)] = 20.0


@dataclass(frozen=True, slots=True)
class AdvisorySourceSection:
    """A URL from which the leader imports advisories on a schedule."""

    #: Source name, shown in messages.
    name: Id
    #: URL of a zip or tar.xz archive of OSV records.
    url: Annotated[
        str, Rule("a URL such as https://osv.example.org/all.zip (http:// is allowed only for loopback)", is_safe_url)
    ]
    #: Interval between downloads. Requests are conditional, so an unchanged file is not downloaded again.
    interval_hours: Annotated[float, at_least(0.01, 8784)] = 6.0
    #: PEM CA bundle that verifies the server certificate, read at startup. Defaults to the system trust store.
    ca: str = ""


@dataclass(frozen=True, slots=True)
class AdvisoriesSection:
    """Security advisory feeds."""

    #: A feed is reported as stale in the attention queue if the newest record in its last complete archive exceeds this
    #: age.
    max_age_days: Annotated[float, at_least(1, 3660)] = 7.0
    sources: tuple[AdvisorySourceSection, ...] = ()


@dataclass(frozen=True, slots=True)
class BackupSection:
    """Scheduled backups and backup encryption."""

    #: Directory for scheduled backups, preferably on another disk or host. If empty, scheduled backups are disabled.
    directory: str = ""
    #: Interval between backups, in hours. Every backup is a full backup, and is verified immediately by a test restore.
    interval_h: Annotated[float, above_zero(24 * 366)] = 24.0
    #: Number of backups to retain. Older backups are deleted only after a newer backup has passed its test restore.
    keep: Annotated[int, at_least(1)] = 7
    #: The age public key (age1…) to encrypt backups to, as printed by `souverixctl backup new-key`. Store the private
    #: key on another host. If empty, backups are unencrypted and omit private keys and passwords.
    encrypt_to: str = ""


@dataclass(frozen=True, slots=True)
class OidcSection:
    """The OIDC provider whose tokens are accepted on `listen.user_address`."""

    #: Provider name used in principals and groups, such as "corp" in oidc:alice@corp. Use the same name on all
    #: controllers.
    name: Id
    #: The required value of the `iss` claim.
    issuer: NonEmptyString
    #: A value that the `aud` claim must contain. Give each controller its own, such as "souverix-zone-1", or a
    #: compromised controller can replay its users' tokens at the others.
    audience: NonEmptyString
    #: JWKS file containing the provider's public keys. If set, only these keys are trusted, and the file is checked for
    #: changes every second. If unset, the controller fetches the keys from the issuer.
    jwks: Path | None = None
    #: PEM CA bundle that verifies the provider when fetching keys. Defaults to the system trust store.
    ca: str = ""
    #: The claim that contains the user name. Choose a claim that users cannot change.
    name_claim: NonEmptyString = "sub"
    #: The claim that contains the user's groups. If empty, groups are ignored.
    groups_claim: str = "groups"
    #: Tolerated clock skew between the provider and the controller, up to five minutes.
    clock_skew_s: Annotated[float, at_least(0, 300)] = 60.0
    #: Maximum accepted token lifetime, in seconds. Tokens cannot be revoked, so the default is one working day.
    max_lifetime_s: Annotated[float, at_least(1, 7 * 24 * 3600)] = 12 * 3600.0

    @property
    def rules(self) -> TokenRules:
        """The token validation rules."""
        return TokenRules(
            provider=self.name,
            issuer=self.issuer,
            audience=self.audience,
            name_claim=self.name_claim,
            groups_claim=self.groups_claim,
            clock_skew=timedelta(seconds=self.clock_skew_s),
            max_lifetime=timedelta(seconds=self.max_lifetime_s),
        )


@dataclass(frozen=True, slots=True)
class AccessSection:
    """RBAC and user authentication."""

    #: "enforce" enables RBAC. "off" allows every caller to call every method. If empty, RBAC is enabled when TLS is.
    mode: Annotated[str, one_of("enforce", "off")] = ""
    #: Principals that have the fleet-admin role on this controller. Use this to bootstrap the first role bindings.
    admins: tuple[Annotated[str, _PRINCIPAL], ...] = ()
    #: If this section is omitted, OIDC tokens are rejected.
    oidc: OidcSection | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class DomainConnectivitySection(Thresholds):
    """Overrides for one domain's nodes. Accepts every [connectivity] setting and inherits the values that it omits."""

    #: Domain ID.
    domain: Id


@dataclass(frozen=True, slots=True)
class ConnectivitySection(Thresholds):
    """The thresholds at which a node's connectivity mode changes."""

    domains: tuple[DomainConnectivitySection, ...] = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class DomainLifecycleSection(Automation):
    """Overrides for one domain's nodes. Accepts every [lifecycle] setting and inherits the values that it omits."""

    #: Domain ID.
    domain: Id


@dataclass(frozen=True, slots=True)
class LifecycleSection(Automation):
    """Controls how nodes advance through their lifecycle.

    With "automatic", the controller advances nodes based on their observed state. With "by-operator", operators or
    external automation do.
    """

    domains: tuple[DomainLifecycleSection, ...] = ()


@dataclass(frozen=True, slots=True)
class AttentionKindSection:
    """The ranking weight for one kind of attention item."""

    #: The kind, as shown by `souverixctl get attention`.
    kind: KindName
    #: The baseline weight is 10. A weight of 0 suppresses this kind.
    weight: float


@dataclass(frozen=True, slots=True)
class AttentionDomainSection:
    """The relative ranking weight of attention items in one domain and its descendants."""

    #: Domain ID.
    domain: Id
    #: The baseline weight is 1.
    weight: float


@dataclass(frozen=True, slots=True)
class AttentionSection:
    """Grouping and ranking in the attention queue."""

    #: If a domain has more than this many items of one kind, they are grouped, because they probably share a cause.
    group_threshold: Annotated[int, at_least(1)] = 20
    #: How long before its expiry a waiver appears in the queue, so that operators can fix the drift or extend the
    #: waiver.
    waiver_notice_s: float = rules.AttentionLimits().waiver_notice_s
    #: The age at which an unhandled item's weight doubles.
    age_doubles_after_s: Annotated[float, at_least(1)] = rules.AGE_DOUBLES_AFTER_S
    #: Maximum factor by which age can increase an item's weight.
    age_cap: Annotated[float, at_least(1)] = rules.AGE_CAP
    #: Weights by severity. The defaults are 1 for low, 2 for medium, 5 for high and 10 for critical.
    severities: dict[Annotated[str, one_of(*SEVERITIES)], float] = field(default_factory=dict)
    kinds: tuple[AttentionKindSection, ...] = ()
    domains: tuple[AttentionDomainSection, ...] = ()

    def limits(self) -> rules.AttentionLimits:
        """Returns the thresholds for raising attention items."""
        return rules.AttentionLimits(waiver_notice_s=self.waiver_notice_s)

    def weights(self) -> rules.AttentionWeights:
        """Returns the weights for ranking attention items."""
        severities = {SEVERITIES[name]: weight for name, weight in self.severities.items()}
        return rules.AttentionWeights(
            {section.kind: section.weight for section in self.kinds},
            {**rules.SEVERITY_FACTORS, **severities},
            {section.domain: section.weight for section in self.domains},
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
    #: If this section is omitted, TLS is disabled and only loopback addresses are allowed.
    tls: TlsSection | None = None
    #: If this section is omitted, the controller cannot issue certificates.
    ca: CaSection | None = None
    #: Required on every controller except the root controller.
    parent: ParentSection | None = None
    #: If this section is omitted, the sync strategy set by the parent applies.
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
    #: Only the leader sends alerts.
    webhooks: tuple[WebhookSection, ...] = ()
    #: If this section is omitted, audit entries are not forwarded.
    audit_receiver: AuditReceiverSection | None = None

    @property
    def archive_directory(self) -> Path:
        """The event log archive directory."""
        configured_dir = self.log.archive_dir
        return Path(configured_dir) if configured_dir else self.controller.data_dir / "archive"

    @property
    def blob_directory(self) -> Path:
        """The blob store directory."""
        return self.controller.data_dir / "values"

    @property
    def access_enforced(self) -> bool:
        """Whether RBAC is enabled."""
        return self.access.mode == "enforce" or (not self.access.mode and self.tls is not None)
