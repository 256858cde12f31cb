"""Lists and resolves concurrent writes."""

from controller.features.conflicts.api import ConflictService
from controller.rpc.host import Host
from souverix.v1 import conflict_pb2


def install(host: Host) -> None:
    """Registers ConflictService."""
    host.serve(conflict_pb2, ConflictService(host.replica))
