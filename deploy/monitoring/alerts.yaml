# Prometheus alerting rules for all controllers in a federation. See docs/operate/monitoring.md.
#
# Several controllers and replicas can report the same problem, so most rules aggregate with `max` to avoid duplicates.
#
# The rules work whether Prometheus scrapes the replicas directly or an OpenTelemetry Collector (with `honor_labels`).
groups:
  - name: souverix
    rules:
      # The replicas that report metrics now. During an upgrade, a collector has two `target_info` series for a replica.
      - record: souverix:replica:info
        expr: group by (job, instance, souverix_controller) (target_info{souverix_controller!=""})

      # A directly scraped replica is expected to report for as long as it is a scrape target.
      - record: souverix:replica:scraped
        expr: |
          (souverix:replica:info or on (job, instance) last_over_time(souverix:replica:scraped[1d]))
          and on (job, instance) up

      # Behind a collector there is no `up` series, so a controller that has reported is expected until you record
      # `souverix:controller:decommissioned` for it.
      - record: souverix:controller:last_push_seconds
        expr: |
          group by (souverix_controller) (souverix:replica:info unless on (job, instance) up) * time()
          or last_over_time(souverix:controller:last_push_seconds[1d])
          unless on (souverix_controller) souverix:controller:decommissioned

      - alert: SouverixControllerDown
        expr: |
          group by (souverix_controller) (souverix:replica:scraped or souverix:controller:last_push_seconds)
          unless on (souverix_controller) souverix:replica:info
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "No replica of {{ $labels.souverix_controller }} reports metrics"
          description: "Check the controller's hosts, and the OpenTelemetry Collector if you use one."

      - alert: SouverixReplicaDown
        expr: |
          min by (souverix_controller, souverix_replica) (
            souverix_replica_up * on (job, instance) group_left (souverix_controller) souverix:replica:info
          ) == 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "Replica {{ $labels.souverix_replica }} of {{ $labels.souverix_controller }} is down"
          description: "Restart the replica, or delete it if it was decommissioned. For details, run: souverixctl get replicas"

      - alert: SouverixEtcdMemberDown
        expr: |
          max by (souverix_controller) (
            souverix_attention_items{souverix_attention_kind="etcd-member-down"}
            * on (job, instance) group_left (souverix_controller) souverix:replica:info
          ) > 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "An etcd member of {{ $labels.souverix_controller }} is down"
          description: "For details, run: souverixctl get replicas"

      - alert: SouverixNoLeader
        expr: |
          sum by (souverix_controller) (
            souverix_leadership_held * on (job, instance) group_left (souverix_controller) souverix:replica:info
          ) == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.souverix_controller }} has no leader and cannot accept writes"
          description: "The replicas are running, but leader election is failing. Check etcd and the replica logs."

      - alert: SouverixLogUnavailable
        expr: souverix_log_age_seconds > 60
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "The replica at {{ $labels.instance }} cannot read its event log"
          description: "The replica is serving data that is {{ $value | humanizeDuration }} old. Check etcd."

      - alert: SouverixDiskFull
        expr: souverix_disk_free_bytes == 0
        labels: {severity: critical}
        annotations:
          summary: "The data disk of the controller at {{ $labels.instance }} is full or not writable"
          description: "The controller rejects writes until you free up disk space."

      - alert: SouverixDiskFillingUp
        expr: |
          souverix_disk_free_bytes < 2 ^ 30
          or predict_linear(souverix_disk_free_bytes[6h], 3 * 86400) < 0
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "The data disk of the controller at {{ $labels.instance }} is almost full, or will fill up within three days"
          description: "Free up disk space, or reduce event log retention and the payload storage limit."

      - alert: SouverixPeerDiverged
        expr: |
          max by (souverix_attention_kind) (
            souverix_attention_items{souverix_attention_kind=~"state-mismatch|stream-quarantined|authority-mismatch"}
            or souverix_attention_items{souverix_attention_kind="log-rolled-back", souverix_attention_severity!="low"}
          ) > 0
        labels: {severity: critical}
        annotations:
          summary: "A controller's event history has diverged from its peers ({{ $labels.souverix_attention_kind }})"
          description: "For details, run: souverixctl get attention --kind {{ $labels.souverix_attention_kind }}"

      - alert: SouverixRecoveryMode
        expr: max(souverix_attention_items{souverix_attention_kind="recovery-mode"}) > 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "A restored controller is waiting for its membership to be confirmed"
          description: "For details, run: souverixctl get attention --kind recovery-mode"

      - alert: SouverixEventsLost
        expr: max(souverix_attention_items{souverix_attention_kind="events-dropped", souverix_attention_severity="high"}) > 0
        for: 30m
        labels: {severity: critical}
        annotations:
          summary: "Events were dropped after a restore or voided by a revocation"
          description: "For details, run: souverixctl get attention --kind events-dropped"

      - alert: SouverixControllerDisconnected
        expr: max(souverix_attention_items{souverix_attention_kind="controller-disconnected"}) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Controllers cannot reach each other"
          description: "For details, run: souverixctl get attention --kind controller-disconnected"

      - alert: SouverixReplicationLag
        expr: |
          max by (souverix_peer) (souverix_sync_debt_seconds) > 900
          unless on (souverix_peer) souverix_sync_next_seconds
          unless on (souverix_peer) souverix_sync_air_gapped
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.souverix_peer }} is {{ $value | humanizeDuration }} behind"
          description: "To inspect the backlog, run: souverixctl get peers"

      - alert: SouverixCertificateExpiring
        expr: max(souverix_attention_items{souverix_attention_kind="certificate-expiring"}) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "A certificate expires soon, or cannot be renewed"
          description: "For details, run: souverixctl get attention --kind certificate-expiring"

      - alert: SouverixCriticalAttention
        expr: |
          max by (souverix_attention_kind) (souverix_attention_items{souverix_attention_severity="critical"}) > 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "The attention queue has critical items ({{ $labels.souverix_attention_kind }})"
          description: "For details, run: souverixctl get attention --kind {{ $labels.souverix_attention_kind }}"

      - alert: SouverixNodesDisconnected
        expr: |
          sum by (souverix_domain) (
            max by (souverix_domain, souverix_connectivity_mode) (
              souverix_node_count{souverix_connectivity_mode=~"autonomous|disconnected"}
            )
          )
          / sum by (souverix_domain) (
            max by (souverix_domain, souverix_connectivity_mode) (
              souverix_node_count{souverix_connectivity_mode!="unknown"}
            )
          ) > 0.2
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value | humanizePercentage }} of the nodes in {{ $labels.souverix_domain }} are not connected"
          description: "For details, run: souverixctl get overview {{ $labels.souverix_domain }}"

      - alert: SouverixConflictOpen
        expr: |
          max by (souverix_controller) (
            souverix_attention_items{souverix_attention_kind="conflict-open", souverix_attention_severity="high"}
            * on (job, instance) group_left (souverix_controller) souverix:replica:info
          ) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "A conflict that affects a node or a protection is open at {{ $labels.souverix_controller }}"
          description: "A concurrent change is not in effect. For details, run: souverixctl get conflicts --open"

      - alert: SouverixReceiverUnreachable
        expr: max by (souverix_receiver) (souverix_receiver_delay_seconds) > 600
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.souverix_receiver }} has not accepted messages for {{ $value | humanizeDuration }}"
          description: "Messages are queued for retry. Check the receiver, and see the controller logs for the error."

      - alert: SouverixSlowCommits
        expr: |
          histogram_quantile(0.99, sum by (job, instance, le) (rate(souverix_log_commit_duration_seconds_bucket[10m]))) > 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The p99 commit latency at {{ $labels.instance }} is {{ $value | humanizeDuration }}"
          description: "Check the etcd disk for high latency and for I/O from other processes."

      - alert: SouverixOverloaded
        expr: souverix_event_loop_lag_seconds > 0.5
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The controller at {{ $labels.instance }} is overloaded"
          description: "Event loop lag is delaying RPCs by {{ $value | humanizeDuration }}. Check CPU usage."

      - alert: SouverixReconcileErrors
        expr: sum by (job, instance, souverix_reconciler) (increase(souverix_reconcile_errors_total[15m])) > 3
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.souverix_reconciler }} is failing repeatedly at {{ $labels.instance }}"
          description: "Check the controller logs for the cause."
