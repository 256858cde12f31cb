"""`souverixctl get controllers`."""

from typing import Any

from souverix.cli import listing, verbs
from souverix.cli.commands.federation.verification import format_verification
from souverix.cli.output.table import Abridged, Wide
from souverix.cli.results import Columns
from souverix.cli.session import Session
from souverix.formatting import enum_field_name, format_exact_duration, format_whole_duration
from souverix.v1.controller_pb2 import Controller, GetStatusResponse, ListControllersRequest

_UNKNOWN = "unknown"


def format_lease(controller: Controller | GetStatusResponse) -> str:
    """Describes the leader's lease: "5s TTL" with etcd, "file lock" with SQLite, or "unknown"."""
    if controller.HasField("lease_ttl"):
        return f"{format_exact_duration(controller.lease_ttl.seconds)} TTL"
    return "file lock" if controller.log_kind == "sqlite" else _UNKNOWN


def _format_domains(controller: Controller) -> str:
    return ",".join(controller.master_of_record_domains) or ("" if controller.level else _UNKNOWN)


def _format_sync_lag(controller: Controller) -> str:
    if controller.revoked:
        return "revoked"
    if controller.HasField("sync_lag"):
        return format_whole_duration(controller.sync_lag.seconds)
    return "(self)" if controller.current else _UNKNOWN


COLUMNS: Columns = {
    "CONTROLLER": "id",
    "LEVEL": lambda controller: enum_field_name(controller, "level") or _UNKNOWN,
    "VERSION": lambda controller: controller.build.version or _UNKNOWN,
    "LOG": lambda controller: controller.log_kind or _UNKNOWN,
    "LEADER": lambda controller: controller.leader or _UNKNOWN,
    "LEASE": format_lease,
    "SYNC LAG": _format_sync_lag,
    "VERIFIED": format_verification,
    Abridged("MASTER-OF-RECORD FOR"): _format_domains,
    Wide("DOMAIN"): "domain",
    Wide("FEATURE LEVEL"): lambda controller: str(controller.build.feature_level or _UNKNOWN),
}


@verbs.get.command("controllers", short_help="List controllers with their leaders and sync lag.")
@listing.options(ListControllersRequest)
def list_controllers(session: Session, **option_values: Any) -> None:
    """List controllers with their level, version, log backend, leader, lease, sync lag and master-of-record domains.

    The list reflects the view of the controller that you are connected to, which is marked "(self)". LOG, LEADER and
    LEASE are available for that controller, and for its parent and downstream controllers while they are connected.

    VERSION is that of the controller's oldest replica, as of the last sync.

    VERIFIED shows how long ago the parent or a child was found to have the same state, or MISMATCH if it differs.

    \b
    souverixctl get controllers
    """
    listing.send_list(session, ListControllersRequest(), option_values, COLUMNS, "no controllers")
