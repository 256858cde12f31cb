"""Dry runs of a sequence of writes, which are the plans of `souverixctl diff` and `apply`."""

from controller.features.dry_runs.api import DryRunService
from controller.rpc.host import Host
from souverix.v1 import dry_run_pb2


def install(host: Host) -> None:
    """Registers DryRunService."""
    host.serve(dry_run_pb2, DryRunService(host))
