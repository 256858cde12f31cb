# Compliance limits for all nodes in a domain that have the tag "interconnect".
spec:
  displayName: Interconnects
  tags: [interconnect]
  valueLimits:
    - {value: interconnect.stir_certificate_end, minTimeLeft: 2592000s} # 30 days
    - {value: interconnect.topology_hiding, allowed: [in-force]}
    - {value: interconnect.emergency_routes_time, maxAge: 86400s} # one day
    - {value: interconnect.peering_rules, min: 1}
    - {value: interconnect.peering_rules_down, max: 0}
  driftRules:
    severities:
      measured.interconnect: DRIFT_SEVERITY_HIGH
      measured.interconnect.topology_hiding: DRIFT_SEVERITY_CRITICAL
      measured.interconnect.peering_rules_down: DRIFT_SEVERITY_LOW
