"""The default sync mode, on which `souverixctl apply` and the controller must agree."""

from souverix.v1 import authority_pb2


def get_default_sync_mode(level: authority_pb2.AuthorityLevel) -> authority_pb2.SyncMode:
    """Returns the sync mode of a controller that is declared without one."""
    is_air_gapped = level == authority_pb2.AUTHORITY_LEVEL_AUTONOMOUS
    return authority_pb2.SYNC_MODE_MANUAL if is_air_gapped else authority_pb2.SYNC_MODE_CONTINUOUS
