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
      - series: 'souverix_mastership_held{job="souverix", instance="r1"}'
        values: 0x10 1x20
      - series: 'souverix_mastership_held{job="souverix", instance="r2"}'
        values: 1x5 stale
      - series: 'souverix_node_count{instance="r1", souverix_domain="a1", souverix_connectivity_mode="live"}'
        values: 10x10 6x20
      - series: 'souverix_node_count{instance="r1", souverix_domain="a1", souverix_connectivity_mode="disconnected"}'
        values: 0x10 4x20
      - series: 'souverix_attention_items{instance="r1", souverix_attention_kind="stream-quarantined", souverix_attention_severity="critical"}'
        values: _x10 1x20
    alert_rule_test:
      # The standby has taken over only after some minutes.
      - eval_time: 10m
        alertname: SouverixNoMaster
        exp_alerts:
          - exp_labels: {severity: critical, souverix_controller: c1}
            exp_annotations:
              summary: c1 has no master, and accepts no writes
              description: "Its replicas run, but none can be elected. Look at its etcd, and at the logs of the replicas."
      - eval_time: 20m
        alertname: SouverixNoMaster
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
