# When the rules alert, and when they do not: promtool test rules alerts_test.yaml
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
      # The standby has taken over only after some minutes.
      - eval_time: 10m
        alertname: SouverixNoLeader
        exp_alerts:
          - exp_labels: {severity: critical, souverix_controller: c1}
            exp_annotations:
              summary: c1 has no leader, and accepts no writes
              description: "Its replicas run, but none can be elected. Look at its etcd, and at the logs of the replicas."
      - eval_time: 20m
        alertname: SouverixNoLeader
        exp_alerts: []
      - eval_time: 20m
        alertname: SouverixReplicaDown
        exp_alerts:
          - exp_labels: {severity: warning, job: souverix, instance: r2}
            exp_annotations:
              summary: A replica of a controller does not answer at r2
              description: "Look at its log, and at the other replicas: souverixctl federation status"
      - eval_time: 10m
        alertname: SouverixNodesDisconnected
        exp_alerts: []
      - eval_time: 30m
        alertname: SouverixNodesDisconnected
        exp_alerts:
          - exp_labels: {severity: warning, souverix_domain: a1}
            exp_annotations:
              summary: 40% of the nodes of a1 are not connected
              description: "See the domain: souverixctl get overview a1"
      - eval_time: 15m
        alertname: SouverixPeerDiverges
        exp_alerts:
          - exp_labels: {severity: critical, souverix_attention_kind: stream-quarantined}
            exp_annotations:
              summary: A controller has another history than its peers (stream-quarantined)
              description: "See what it is: souverixctl get attention --kind stream-quarantined"
  # A peer that syncs once an hour is behind as planned, until its sync is overdue.
  - interval: 1m
    input_series:
      - series: 'souverix_sync_debt_seconds{instance="r1", souverix_peer="region-a-control"}'
        values: 0+60x90
      - series: 'souverix_sync_next_seconds{instance="r1", souverix_peer="region-a-control"}'
        values: 3600-60x60 stale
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
              description: "See what waits: souverixctl get peers"
  # The only replica of the root is down for two days, and then taken out of the targets.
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
              summary: No replica of global-control answers
              description: "Look at its hosts. If they are gone for good, remove them from the targets of Prometheus."
      - eval_time: 48h
        alertname: SouverixControllerDown
        exp_alerts: *root-down
      - eval_time: 49h
        alertname: SouverixControllerDown
        exp_alerts: []
  # A region that catches up with its parent pages nobody. A controller that stays in recovery mode does.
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
  # A restore that went well raises no alert. Later, a copy of the controller sets its log back again and again.
  - interval: 1m
    input_series:
      - series: 'souverix_attention_items{instance="r1", souverix_attention_kind="log-set-back", souverix_attention_severity="low"}'
        values: 1x60 0x40
      - series: 'souverix_attention_items{instance="r1", souverix_attention_kind="log-set-back", souverix_attention_severity="high"}'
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
          - {labels: '{alertname="SouverixPeerDiverges"}', value: 1}
          - {labels: '{alertname="SouverixEventsLost"}', value: 1}
