domain:
  name: domains/region-a
  spec:
    parent: global
    displayName: Region A
    kind: DOMAIN_KIND_REGION
  controller:
    level: AUTHORITY_LEVEL_REGIONAL
