"""The exporter's metrics."""

import math
import time

from souverix.export.port import Topic
from souverix.telemetry.port import Metric, Reading, Telemetry

#: An instance counts as active for this long after a commit, which covers three heartbeats.
ACTIVE_FOR_S = 30.0

LAG = Metric(
    "souverix.export.lag",
    "gauge",
    "s",
    "Time since the topic was last known to contain all of the controller's changes. Up to about 12 s is normal. "
    "Absent if unknown, as during the first snapshot and on a standby exporter.",
    ("topic",),
)
ACTIVE = Metric(
    "souverix.export.active",
    "gauge",
    "{instance}",
    f"1 if this instance has committed a transaction in the last {ACTIVE_FOR_S:g} s, and 0 otherwise.",
)
RECORDS = Metric("souverix.export.records", "counter", "{record}", "Records committed to Kafka.", ("topic",))
OMITTED_RECORDS = Metric(
    "souverix.export.omitted_records",
    "counter",
    "{record}",
    "Records that were replaced with a placeholder, for example because they were too large.",
    ("topic",),
)
AUDIT_GAPS = Metric(
    "souverix.export.audit_gaps",
    "counter",
    "{gap}",
    "Ranges of audit entries that are, or may be, missing from the audit topic.",
)


class ExportMetrics:
    """The instruments, and the values that the gauges are computed from."""

    def __init__(self, telemetry: Telemetry) -> None:
        #: The time up to which each topic is complete, in seconds since the epoch.
        self.as_of_s: dict[Topic, float] = {}
        #: The monotonic time of the last commit, or minus infinity after a failure.
        self.last_commit_s = -math.inf
        self.count_records = telemetry.instrument(RECORDS)
        self.count_omitted_records = telemetry.instrument(OMITTED_RECORDS)
        self.count_audit_gaps = telemetry.instrument(AUDIT_GAPS)
        # An alert on a counter's increase misses the first increment unless the series starts at zero.
        self.count_audit_gaps(0)
        for topic in set(Topic) - {Topic.CHECKPOINTS}:
            self.count_omitted_records(0, topic)
        telemetry.gauge(LAG, self._read_lag)
        telemetry.gauge(ACTIVE, self._read_active)

    def _read_lag(self) -> list[Reading]:
        now_s = time.time()
        return [(max(0, now_s - time_s), topic) for topic, time_s in self.as_of_s.copy().items()]

    def _read_active(self) -> list[Reading]:
        return [(float(time.monotonic() - self.last_commit_s < ACTIVE_FOR_S),)]
