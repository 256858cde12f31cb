domain:
  name: domains/zone-a1
  spec:
    parent: region-a
    displayName: Zone A1
    kind: DOMAIN_KIND_EDGE_ZONE
  controller:
    level: AUTHORITY_LEVEL_LOCAL
    autonomy: # Versions cannot be changed during a partition.
      canOperateIsolated: true
      canModifyPolicies: true
