# Unit tests for the alerting rules. Run them with: promtool test rules alerts_test.yaml
rule_files: [alerts.yaml]
evaluation_interval: 1m
tests:
  - interval: 1m
    input_series:
      - series: 'target_info{job="souverix", instance="r1", service_name="souverix-controller", souverix_controller="c1"}'
        values: 1x30
      - series: 'target_info{job="souverix", instance="r2", service_name="souverix-controller", souverix_controller="c1"}'
        values: 1x5 stale
      - series: 'up{job="souverix", instance="r1"}'
        values: 1x30
      - series: 'up{job="souverix", instance="r2"}'
        values: 1x5 0x25
      - series: 'souverix_replica_up{job="souverix", instance="r1", souverix_replica="r2"}'
        values: 1x5 0x25
      - series: 'souverix_leadership_held{job="souverix", instance="r1"}'
        values: 0x10 1x20
      - series: 'souverix_leadership_held{job="souverix", instance="r2"}'
        values: 1x5 stale
      - series: 'souverix_node_count{instance="r1", souverix_domain="a1", souverix_connectivity_mode="live"}'
        values: 10x10 6x20
      - series: 'souverix_node_count{instance="r1", souverix_domain="a1", souverix_connectivity_mode="disconnected"}'
        values: 0x10 4x20
      # A controller that cannot reach the zone does not count its nodes a second time.
      - series: 'souverix_node_count{instance="g1", souverix_domain="a1", souverix_connectivity_mode="unknown"}'
        values: 10x30
      - series: 'souverix_attention_items{instance="r1", souverix_attention_kind="stream-quarantined", souverix_attention_severity="critical"}'
        values: _x10 1x20
    alert_rule_test:
      - eval_time: 20m
        alertname: SouverixControllerDown
        exp_alerts: []
      # The standby takes several minutes to become the leader.
      - eval_time: 10m
        alertname: SouverixNoLeader
        exp_alerts:
          - exp_labels: {severity: critical, souverix_controller: c1}
            exp_annotations:
              summary: c1 has no leader and cannot accept writes
              description: "The replicas are running, but leader election is failing. Check etcd and the replica logs."
      - eval_time: 20m
        alertname: SouverixNoLeader
        exp_alerts: []
      - eval_time: 20m
        alertname: SouverixReplicaDown
        exp_alerts:
          - exp_labels: {severity: warning, souverix_controller: c1, souverix_replica: r2}
            exp_annotations:
              summary: Replica r2 of c1 is down
              description: "Restart the replica, or delete it if it was decommissioned. For details, run: souverixctl get replicas"
      - eval_time: 10m
        alertname: SouverixNodesDisconnected
        exp_alerts: []
      - eval_time: 30m
        alertname: SouverixNodesDisconnected
        exp_alerts:
          - exp_labels: {severity: warning, souverix_domain: a1}
            exp_annotations:
              summary: 40% of the nodes in a1 are not connected
              description: "For details, run: souverixctl get overview a1"
      - eval_time: 15m
        alertname: SouverixPeerDiverged
        exp_alerts:
          - exp_labels: {severity: critical, souverix_attention_kind: stream-quarantined}
            exp_annotations:
              summary: A controller's event history has diverged from its peers (stream-quarantined)
              description: "For details, run: souverixctl get attention --kind stream-quarantined"
  # A peer that syncs hourly or by bundle raises no lag alert until its sync is overdue.
  - interval: 1m
    input_series:
      - series: 'souverix_sync_debt_seconds{instance="r1", souverix_peer="region-a-control"}'
        values: 0+60x90
      - series: 'souverix_sync_next_seconds{instance="r1", souverix_peer="region-a-control"}'
        values: 3600-60x60 stale
      - series: 'souverix_sync_debt_seconds{instance="r1", souverix_peer="island-control"}'
        values: 0+60x90
      - series: 'souverix_sync_air_gapped{instance="r1", souverix_peer="island-control"}'
        values: 1x90
    alert_rule_test:
      - eval_time: 59m
        alertname: SouverixReplicationLag
        exp_alerts: []
      - eval_time: 80m
        alertname: SouverixReplicationLag
        exp_alerts:
          - exp_labels: {severity: warning, souverix_peer: region-a-control}
            exp_annotations:
              summary: region-a-control is 1h 20m 0s behind
              description: "To inspect the backlog, run: souverixctl get peers"
  # The root's only replica is down for two days, and is then removed from the scrape targets.
  - interval: 1m
    input_series:
      - series: 'up{job="souverix", instance="hq"}'
        values: 1x10 0x2900 stale
      - series: 'target_info{job="souverix", instance="hq", service_name="souverix-controller", souverix_controller="global-control"}'
        values: 1x10 stale
    alert_rule_test:
      - eval_time: 15m
        alertname: SouverixControllerDown
        exp_alerts: &root-down
          - exp_labels: {severity: critical, souverix_controller: global-control}
            exp_annotations:
              summary: No replica of global-control reports metrics
              description: "Check the controller's hosts, and the OpenTelemetry Collector if you use one."
      - eval_time: 48h
        alertname: SouverixControllerDown
        exp_alerts: *root-down
      - eval_time: 49h
        alertname: SouverixControllerDown
        exp_alerts: []
  # A brief recovery raises no alert, but staying in recovery mode does.
  - interval: 1m
    input_series:
      - series: 'souverix_attention_items{instance="r1", souverix_attention_kind="recovery-mode"}'
        values: 1x2 0x10 1x10
    promql_expr_test:
      - expr: count_over_time(ALERTS{alertname="SouverixRecoveryMode", alertstate="firing"}[1h])
        eval_time: 13m
        exp_samples: []
      - expr: count(ALERTS{alertname="SouverixRecoveryMode", alertstate="firing"})
        eval_time: 22m
        exp_samples:
          - {labels: '{}', value: 1}
  # Behind a collector, the root dies, recovers, and dies again. An agent that stops reporting is not a controller.
  - interval: 1m
    input_series:
      - series: 'up{job="collector", instance="collector:8889"}'
        values: 1x1600
      - series: 'target_info{job="souverix-controller", instance="global-control/r1", souverix_controller="global-control"}'
        values: 1x10 stale _x8 1x10 stale
      - series: 'target_info{job="souverix-node", instance="n1"}'
        values: 1x10 stale
    alert_rule_test:
      - {eval_time: 10m, alertname: SouverixControllerDown, exp_alerts: []}
      - {eval_time: 15m, alertname: SouverixControllerDown, exp_alerts: *root-down}
      - {eval_time: 25m, alertname: SouverixControllerDown, exp_alerts: []}
      - {eval_time: 26h, alertname: SouverixControllerDown, exp_alerts: *root-down}
  # A controller behind a collector that last reported a month ago is down until it is marked as decommissioned.
  - interval: 1m
    input_series:
      - series: 'souverix:controller:last_push_seconds{souverix_controller="global-control"}'
        values: "-2592000"
      - series: 'souverix:controller:decommissioned{souverix_controller="global-control"}'
        values: _x10 1x2
    alert_rule_test:
      - {eval_time: 9m, alertname: SouverixControllerDown, exp_alerts: *root-down}
      - {eval_time: 11m, alertname: SouverixControllerDown, exp_alerts: []}
  # Behind a collector, during an upgrade: the leader and an etcd member are down. Later, that replica is deleted.
  - interval: 1m
    input_series:
      - series: 'target_info{job="souverix-controller", instance="c1/r1", souverix_controller="c1", service_version="1"}'
        values: 1x10 stale
      - series: 'target_info{job="souverix-controller", instance="c1/r1", souverix_controller="c1", service_version="2"}'
        values: 1x20
      - series: 'souverix_leadership_held{job="souverix-controller", instance="c1/r1"}'
        values: 0x10 1x10
      - series: 'souverix_replica_up{job="souverix-controller", instance="c1/r1", souverix_replica="r2"}'
        values: 0x10 stale
      - series: 'souverix_attention_items{job="souverix-controller", instance="c1/r1", souverix_attention_kind="etcd-member-down"}'
        values: 1x10 stale
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing", souverix_controller="c1"})
        eval_time: 5m
        exp_samples:
          - {labels: '{alertname="SouverixNoLeader"}', value: 1}
          - {labels: '{alertname="SouverixReplicaDown"}', value: 1}
          - {labels: '{alertname="SouverixEtcdMemberDown"}', value: 1}
      - {expr: ALERTS, eval_time: 15m, exp_samples: []}
  # A successful restore raises no alert. Later, a duplicate controller causes repeated log rollbacks.
  - interval: 1m
    input_series:
      - series: 'souverix_attention_items{instance="r1", souverix_attention_kind="log-rolled-back", souverix_attention_severity="low"}'
        values: 1x60 0x40
      - series: 'souverix_attention_items{instance="r1", souverix_attention_kind="log-rolled-back", souverix_attention_severity="high"}'
        values: _x60 1x40
      - series: 'souverix_attention_items{instance="r1", souverix_attention_kind="events-dropped", souverix_attention_severity="high"}'
        values: 1x2 0x56 1x40
    promql_expr_test:
      - expr: count_over_time(ALERTS{alertstate="firing"}[1h])
        eval_time: 59m
        exp_samples: []
      - expr: count by (alertname) (ALERTS{alertstate="firing", severity="critical"})
        eval_time: 95m
        exp_samples:
          - {labels: '{alertname="SouverixPeerDiverged"}', value: 1}
          - {labels: '{alertname="SouverixEventsLost"}', value: 1}
  # A conflict in a label raises no alert. Later, a conflict in a node's configuration stays open for half an hour.
  - interval: 1m
    input_series:
      - series: 'target_info{job="souverix-controller", instance="c1/r1", souverix_controller="c1"}'
        values: 1x70
      - series: 'souverix_attention_items{job="souverix-controller", instance="c1/r1", souverix_attention_kind="conflict-open", souverix_attention_severity="low"}'
        values: 1x70
      - series: 'souverix_attention_items{job="souverix-controller", instance="c1/r1", souverix_attention_kind="conflict-open", souverix_attention_severity="high"}'
        values: 0x30 1x30 0x10
    promql_expr_test:
      - {expr: ALERTS, eval_time: 29m, exp_samples: []}
      - expr: count by (alertname) (ALERTS{alertstate="firing", souverix_controller="c1"})
        eval_time: 55m
        exp_samples:
          - {labels: '{alertname="SouverixConflictOpen"}', value: 1}
      - {expr: ALERTS, eval_time: 68m, exp_samples: []}
