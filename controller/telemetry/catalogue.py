"""All metrics of a controller: name, unit, description and attributes.

Names follow OpenTelemetry's semantic conventions where these exist. docs/reference/metrics.md is generated from them.
No attribute ever names a node, so the number of time series depends only on methods, domains and peers.
"""

from __future__ import annotations

from souverix.telemetry.port import Metric

#: A gauge, its value, and the values of its attributes in their order.
GaugeValue = tuple[Metric, float, *tuple[str, ...]]

SECONDS = (0.0005, 0.001, 0.002, 0.005, 0.01, 0.02, 0.05, 0.1, 0.2, 0.5, 1.0, 2.0, 5.0, 10.0, 30.0)
BYTES = (512.0, 4096.0, 16384.0, 65536.0, 262144.0, 1048576.0)
COUNTS = (1.0, 2.0, 4.0, 8.0, 16.0, 32.0, 64.0, 128.0, 256.0, 512.0, 1024.0)

RPC_DURATION = Metric(
    "rpc.server.call.duration",
    "histogram",
    "s",
    "Duration of calls; for streams, until their end",
    ("rpc.system.name", "rpc.method", "rpc.response.status_code"),
    SECONDS,
)
RPC_REFUSALS = Metric(
    "souverix.rpc.rejections", "counter", "{call}", "Refused calls, by reason", ("error.type",)
)
COMMIT_DURATION = Metric(
    "souverix.log.commit.duration",
    "histogram",
    "s",
    "Time until an append to the log is durable",
    buckets=SECONDS,
)
COMMIT_SIZE = Metric(
    "souverix.log.commit.size", "histogram", "By", "Size of a commit", buckets=BYTES
)
COMMIT_REQUESTS = Metric(
    "souverix.log.commit.requests",
    "histogram",
    "{request}",
    "Requests that shared a commit",
    buckets=COUNTS,
)
LOG_COMMITS = Metric("souverix.log.commits", "gauge", "{commit}", "Commits in the log")
LOG_AGE = Metric(
    "souverix.log.age", "gauge", "s", "Time since this replica was last up to date with its log"
)
LOG_STORE_SIZE = Metric(
    "souverix.log.store.size",
    "gauge",
    "By",
    "Size of the store file, which contains the newer part of the log, split into used and free space",
    ("souverix.log.store.state",),
)
LOG_ARCHIVE_SIZE = Metric(
    "souverix.log.archive.size", "gauge", "By", "Size of the log's archive on disk"
)
LOG_UNARCHIVED = Metric(
    "souverix.log.unarchived", "gauge", "{commit}", "Commits that are not archived yet"
)
DISK_FREE = Metric(
    "souverix.disk.free",
    "gauge",
    "By",
    "Free space on the disk with the controller's data; 0 if the disk accepts no writes",
)
BACKUP_AGE = Metric(
    "souverix.backup.age",
    "gauge",
    "s",
    "Time since the newest scheduled backup that was restored on trial; none if there is no such backup",
)
RECONCILE_ERRORS = Metric(
    "souverix.reconcile.errors",
    "counter",
    "{error}",
    "Failures of background work, which is tried again; the log names the cause",
    ("souverix.reconciler",),
)
QUEUE_DEPTH = Metric(
    "souverix.log.queue.depth", "gauge", "{request}", "Requests that wait for a commit"
)
STREAMS = Metric("souverix.streams", "gauge", "{stream}", "Known event streams")
SYNC_SESSIONS = Metric(
    "souverix.sync.sessions", "gauge", "{session}", "Open sync sessions", ("souverix.peer",)
)
SYNC_NEXT = Metric(
    "souverix.sync.next",
    "gauge",
    "s",
    "Time until the next sync with a peer that syncs periodically; absent unless it is on time",
    ("souverix.peer",),
)
SYNC_DEBT = Metric(
    "souverix.sync.debt", "gauge", "s", "Replication lag of a peer", ("souverix.peer",)
)
SYNC_BACKLOG = Metric(
    "souverix.sync.backlog",
    "gauge",
    "{event}",
    "Events that a peer has not acknowledged, by kind",
    ("souverix.peer", "souverix.backlog.kind"),
)
NODE_LINKS = Metric("souverix.node.links", "gauge", "{link}", "Agents connected to this replica")
NODE_MODES = Metric(
    "souverix.node.count",
    "gauge",
    "{node}",
    "Nodes by connectivity mode; unknown while their controller cannot be reached",
    ("souverix.domain", "souverix.connectivity.mode"),
)
NODE_DRIFT = Metric(
    "souverix.node.drift",
    "gauge",
    "{node}",
    "Nodes by drift state, as of their last known reports",
    ("souverix.domain", "souverix.drift.state"),
)
VULNERABILITIES = Metric(
    "souverix.vulnerabilities",
    "gauge",
    "{vulnerability}",
    "Vulnerabilities of the nodes, by severity; or undecided, or suppressed. Absent without a feed",
    ("souverix.vulnerability.class",),
)
VULNERABILITY_UNKNOWN_NODES = Metric(
    "souverix.vulnerability.unknown_nodes",
    "gauge",
    "{node}",
    "Nodes that may have more vulnerabilities, because an SBOM or a feed is missing. Absent without a feed",
    (),
)
ROLLOUT_NODES = Metric(
    "souverix.rollout.nodes",
    "gauge",
    "{node}",
    "Nodes of the rollouts that have not ended, by what has become of them",
    ("souverix.rollout", "souverix.rollout.node.state"),
)
ATTENTION_ITEMS = Metric(
    "souverix.attention.items",
    "gauge",
    "{item}",
    "Items of the attention queue, also those that somebody has acknowledged",
    ("souverix.attention.kind", "souverix.attention.severity"),
)
FEED_AGE = Metric(
    "souverix.feed.age",
    "gauge",
    "s",
    "Age of the newest record in the last whole archive of a feed of advisories",
    ("souverix.feed.ecosystem",),
)
RECEIVER_DELAY = Metric(
    "souverix.receiver.delay",
    "gauge",
    "s",
    "How long messages have waited for a receiver of webhooks or audit entries; 0 if none waits",
    ("souverix.receiver",),
)
CONFLICTS_OPEN = Metric(
    "souverix.conflicts.open", "gauge", "{conflict}", "Keys with an unresolved conflict"
)
LEADERSHIP = Metric(
    "souverix.leadership.held", "gauge", "{lease}", "1 if this replica is the leader, otherwise 0"
)
FENCING_TOKEN = Metric(
    "souverix.leadership.fencing_token", "gauge", "{token}", "Fencing token; 0 on a standby replica"
)
REPLICA_UP = Metric(
    "souverix.replica.up",
    "gauge",
    "{replica}",
    "1 for each replica of this controller that is up, otherwise 0; absent while etcd is unreachable",
    ("souverix.replica",),
)
LOOP_LAG = Metric(
    "souverix.event_loop.lag", "gauge", "s", "Longest event loop delay since the last reading"
)
CERTIFICATE_REMAINING = Metric(
    "souverix.certificate.remaining",
    "gauge",
    "s",
    "Time until a certificate expires: the shortest of each group of owners; negative if it has expired",
    ("souverix.certificate.subject",),
)
MEMORY = Metric("process.memory.usage", "gauge", "By", "Resident memory of the process")

METRICS = tuple(each for each in vars().values() if isinstance(each, Metric))
