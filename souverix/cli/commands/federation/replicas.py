"""Commands that list and remove a controller's replicas."""

from typing import Any

import click

from souverix.cli import listing, verbs
from souverix.cli.listing import send_list
from souverix.cli.options import metadata_reason_option
from souverix.cli.requests import send
from souverix.cli.results import Columns, present
from souverix.cli.session import Session
from souverix.formatting import enum_field_name, format_availability
from souverix.v1 import replica_pb2

REPLICA_COLUMNS: Columns = {
    "REPLICA": "id",
    "LEADER": lambda replica: ("yes" if replica.is_leader else "no") if replica.liveness else "unknown",
    "STATUS": lambda replica: enum_field_name(replica, "liveness") or "unknown",
    "VERSION": lambda replica: replica.build.version or "unknown",
    "ADDRESS": "address",
    "ENROLLMENT": "enrollment_address",
    "ETCD": "member_state",
    "MISSING CONTENT": "missing_content",
}


@verbs.get.command("replicas")
@listing.options(replica_pb2.ListReplicasRequest)
def list_replicas(session: Session, **option_values: Any) -> None:
    """List the controller's replicas with their status and the remaining fault tolerance.

    A replica that is stopped, hung or unable to reach etcd is listed as DOWN until it recovers or is deleted. MISSING
    CONTENT explains why a replica may not have all the blobs and payloads stored on the responding replica.

    \b
    souverixctl get replicas
    """
    reply = send_list(session, replica_pb2.ListReplicasRequest(), option_values, REPLICA_COLUMNS, "no replicas")
    if session.output.is_table:
        session.output.note(format_availability(reply))


@verbs.delete.command("replica")
@click.argument("replica", metavar="REPLICA")
@metadata_reason_option
def delete_replica(session: Session, **option_values: Any) -> None:
    """Remove a permanently stopped replica. Agents and child controllers stop using its addresses.

    The replica's disk still contains the controller's keys. Erase the disk or rotate the keys.

    \b
    souverixctl delete replica r2
    """
    reply = send(session, replica_pb2.DeleteReplicaRequest(), option_values)
    present(session, reply, lambda: session.output.line(f"replica {option_values['replica']} deleted"))
