# Compliance limits for all nodes in a domain that have the tag "interconnect".
spec:
  displayName: Interconnects
  tags: [interconnect]
  valueLimits:
    - {value: interconnect.stir_certificate, allowed: [usable]}
    - {value: interconnect.stir_renewal_deadline, minTimeLeft: 0s} # 20% of the lifetime remains
    - {value: interconnect.stir_certificate_end, minTimeLeft: 0s} # detects expiry while the node is offline
    - {value: interconnect.topology_hiding, allowed: [in-force]}
    - {value: interconnect.emergency_routes_time, maxAge: 86400s} # one day
    - {value: interconnect.peering_rules, min: 1}
    - {value: interconnect.peering_rules_down, max: 0}
  driftRules:
    severities:
      measured.interconnect: DRIFT_SEVERITY_HIGH
      measured.interconnect.stir_certificate: DRIFT_SEVERITY_CRITICAL
      measured.interconnect.stir_certificate_end: DRIFT_SEVERITY_CRITICAL
      measured.interconnect.topology_hiding: DRIFT_SEVERITY_CRITICAL
      measured.interconnect.peering_rules_down: DRIFT_SEVERITY_LOW
