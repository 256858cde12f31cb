"""The name, unit, description and attributes of every controller metric.

Names follow the OpenTelemetry semantic conventions where applicable. docs/reference/metrics.md is generated from this
module. Node IDs are never used as attributes, so cardinality does not grow with the number of nodes.
"""

from souverix.telemetry.port import Metric

#: A gauge, its value, and its attribute values in declaration order.
GaugeValue = tuple[Metric, float, *tuple[str, ...]]

DURATION_BUCKETS_S = (0.0005, 0.001, 0.002, 0.005, 0.01, 0.02, 0.05, 0.1, 0.2, 0.5, 1.0, 2.0, 5.0, 10.0, 30.0)
SIZE_BUCKETS_BYTES = (512.0, 4096.0, 16384.0, 65536.0, 262144.0, 1048576.0)
COUNT_BUCKETS = (1.0, 2.0, 4.0, 8.0, 16.0, 32.0, 64.0, 128.0, 256.0, 512.0, 1024.0)

RPC_DURATION = Metric(
    "rpc.server.call.duration",
    "histogram",
    "s",
    "RPC duration, including the full lifetime of streaming RPCs",
    ("rpc.system.name", "rpc.method", "rpc.response.status_code"),
    DURATION_BUCKETS_S,
)
RPC_REJECTIONS = Metric(
    "souverix.rpc.rejections", "counter", "{call}", "Number of rejected RPCs, by reason", ("error.type",)
)
COMMIT_DURATION = Metric(
    "souverix.log.commit.duration",
    "histogram",
    "s",
    "Time taken to durably append a commit to the event log",
    buckets=DURATION_BUCKETS_S,
)
COMMIT_SIZE = Metric(
    "souverix.log.commit.size", "histogram", "By", "Size of event log commits", buckets=SIZE_BUCKETS_BYTES
)
COMMIT_REQUESTS = Metric(
    "souverix.log.commit.requests",
    "histogram",
    "{request}",
    "Number of requests batched into each commit",
    buckets=COUNT_BUCKETS,
)
LOG_COMMITS = Metric("souverix.log.commits", "gauge", "{commit}", "Number of commits in the event log")
LOG_AGE = Metric("souverix.log.age", "gauge", "s", "Time since this replica was last up to date with the event log")
LOG_STORE_SIZE = Metric(
    "souverix.log.store.size",
    "gauge",
    "By",
    "Used and free space in the event log's database file, which stores recent commits",
    ("souverix.log.store.state",),
)
LOG_ARCHIVE_SIZE = Metric("souverix.log.archive.size", "gauge", "By", "Disk space used by the event log archive")
LOG_UNARCHIVED = Metric("souverix.log.unarchived", "gauge", "{commit}", "Number of commits not yet archived")
DISK_FREE = Metric(
    "souverix.disk.free", "gauge", "By", "Free space on the controller's data disk; 0 if the disk is not writable"
)
BACKUP_AGE = Metric(
    "souverix.backup.age",
    "gauge",
    "s",
    "Age of the latest scheduled backup that passed its test restore; absent if there is none",
)
RECONCILE_ERRORS = Metric(
    "souverix.reconcile.errors",
    "counter",
    "{error}",
    "Number of failed reconcile attempts; failures are logged and retried",
    ("souverix.reconciler",),
)
QUEUE_DEPTH = Metric("souverix.log.queue.depth", "gauge", "{request}", "Number of requests waiting to be committed")
STREAMS = Metric("souverix.streams", "gauge", "{stream}", "Number of known event streams")
SYNC_SESSIONS = Metric(
    "souverix.sync.sessions", "gauge", "{session}", "Number of open sync sessions", ("souverix.peer",)
)
SYNC_NEXT = Metric(
    "souverix.sync.next",
    "gauge",
    "s",
    "Time until the next periodic sync with a peer; absent unless the peer is on schedule",
    ("souverix.peer",),
)
SYNC_AIR_GAPPED = Metric(
    "souverix.sync.air_gapped",
    "gauge",
    "{link}",
    "1 if a peer is behind an air gap whose sync is not overdue; otherwise absent",
    ("souverix.peer",),
)
SYNC_MISMATCHED_DOMAINS = Metric(
    "souverix.sync.mismatched_domains",
    "gauge",
    "{domain}",
    "Number of domains whose state differed from a peer's at the last comparison; absent until they have been compared",
    ("souverix.peer",),
)
SYNC_DEBT = Metric("souverix.sync.debt", "gauge", "s", "Replication lag of a peer", ("souverix.peer",))
SYNC_BACKLOG = Metric(
    "souverix.sync.backlog",
    "gauge",
    "{event}",
    "Number of events that a peer has not acknowledged, by kind",
    ("souverix.peer", "souverix.backlog.kind"),
)
NODE_LINKS = Metric("souverix.node.links", "gauge", "{link}", "Number of agents connected to this replica")
NODE_MODES = Metric(
    "souverix.node.count",
    "gauge",
    "{node}",
    "Number of nodes by connectivity mode; the mode is unknown while a node's controller is unreachable",
    ("souverix.domain", "souverix.connectivity.mode"),
)
NODE_HEALTH = Metric(
    "souverix.node.health",
    "gauge",
    "{node}",
    "Number of nodes by reported health; a node that is only last known to be healthy counts as unknown",
    ("souverix.domain", "souverix.health.state"),
)
NODE_DRIFT = Metric(
    "souverix.node.drift",
    "gauge",
    "{node}",
    "Number of nodes by drift state; a node that is only last known to be in spec counts as unknown",
    ("souverix.domain", "souverix.drift.state"),
)
NODES_PENDING = Metric(
    "souverix.node.pending",
    "gauge",
    "{node}",
    "Number of nodes whose latest changes are not yet included in lists, counts and other metrics",
)
VULNERABILITIES = Metric(
    "souverix.vulnerabilities",
    "gauge",
    "{vulnerability}",
    "Number of vulnerabilities on nodes, by class (a severity, undecided or suppressed); absent "
    "without an advisory feed",
    ("souverix.vulnerability.class",),
)
VULNERABILITY_UNKNOWN_NODES = Metric(
    "souverix.vulnerability.unknown_nodes",
    "gauge",
    "{node}",
    "Number of nodes that cannot be fully assessed because an SBOM or feed is missing; absent without an advisory feed",
    (),
)
ROLLOUT_NODES = Metric(
    "souverix.rollout.nodes",
    "gauge",
    "{node}",
    "Number of nodes in each unfinished rollout, by node state",
    ("souverix.rollout", "souverix.rollout.node.state"),
)
ATTENTION_ITEMS = Metric(
    "souverix.attention.items",
    "gauge",
    "{item}",
    "Number of items in the attention queue, including acknowledged items",
    ("souverix.attention.kind", "souverix.attention.severity"),
)
FEED_AGE = Metric(
    "souverix.feed.age",
    "gauge",
    "s",
    "Age of the newest record in an advisory feed's last complete archive",
    ("souverix.feed.ecosystem",),
)
RECEIVER_DELAY = Metric(
    "souverix.receiver.delay",
    "gauge",
    "s",
    "Delivery delay for a webhook or audit receiver; 0 if no messages are pending",
    ("souverix.receiver",),
)
CONFLICTS_OPEN = Metric(
    "souverix.conflicts.open", "gauge", "{conflict}", "Number of replicated records with an unresolved conflict"
)
LEADERSHIP = Metric("souverix.leadership.held", "gauge", "{lease}", "1 if this replica is the leader, otherwise 0")
FENCING_TOKEN = Metric(
    "souverix.leadership.fencing_token", "gauge", "{token}", "The leader's fencing token; 0 on a standby replica"
)
REPLICA_UP = Metric(
    "souverix.replica.up",
    "gauge",
    "{replica}",
    "1 if the replica is up, otherwise 0; absent while etcd is unreachable",
    ("souverix.replica",),
)
LOOP_LAG = Metric("souverix.event_loop.lag", "gauge", "s", "Longest event loop delay in the last minute")
CERTIFICATE_REMAINING = Metric(
    "souverix.certificate.remaining",
    "gauge",
    "s",
    "Time until the earliest certificate expiry, by type of subject; negative if already expired",
    ("souverix.certificate.subject",),
)
MEMORY = Metric("process.memory.usage", "gauge", "By", "Resident memory of the process")

METRICS = tuple(value for value in vars().values() if isinstance(value, Metric))
