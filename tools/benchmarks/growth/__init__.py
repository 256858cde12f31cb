"""Benchmark: how a controller's cost grows with zones, nodes and history.

`python -m tools.benchmarks.growth [PART [OPTION...]]` runs the default parts, or the named part. Controllers run
with mTLS and default settings, and CPU time is that of whole processes. Each part's module describes its method.
"""

import os

# gRPC reads these on import. Its fork handlers are unsafe while calls are in flight, as they are during a restart.
os.environ.setdefault("GRPC_ENABLE_FORK_SUPPORT", "0")
os.environ.setdefault("GRPC_VERBOSITY", "NONE")
