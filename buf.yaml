version: v2
modules:
  - path: proto
lint:
  use:
    - STANDARD
    - COMMENTS
  ignore:
    # Google's and etcd's contracts, whose names are fixed.
    - proto/google
    - proto/souverix/etcdrpc
breaking:
  use:
    # Resource files and JSON output refer to fields and enum values by name.
    - WIRE_JSON
    # Callers of earlier releases name a method by its package, service and name.
    - PACKAGE_NO_DELETE
    - PACKAGE_SERVICE_NO_DELETE
    - RPC_NO_DELETE
  ignore:
    - proto/souverix/etcdrpc
