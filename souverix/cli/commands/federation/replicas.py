"""The replicas of the controller that is asked."""

from __future__ import annotations

from typing import Any

import click

from souverix.cli import listing, verbs
from souverix.cli.listing import send_list
from souverix.cli.options import reason_of_calls
from souverix.cli.requests import send
from souverix.cli.results import Columns, present
from souverix.cli.session import Session
from souverix.formatting import enum_field_name, format_availability
from souverix.v1 import replica_pb2

REPLICAS: Columns = {
    "REPLICA": "id",
    "LEADER": lambda replica: (
        ("yes" if replica.is_leader else "no") if replica.liveness else "unknown"
    ),
    "STATUS": lambda replica: enum_field_name(replica, "liveness") or "unknown",
    "ADDRESS": "address",
    "ENROLLMENT": "enrollment_address",
    "ETCD": "member_state",
    "LACKS CONTENT": "missing_content",
}


@verbs.get.command("replicas")
@listing.options(replica_pb2.ListReplicasRequest)
def list_replicas(session: Session, **given: Any) -> None:
    """List the replicas of the controller that you ask, with their status and the remaining fault tolerance.

    A replica that is stopped, hung or cannot reach etcd is listed as DOWN until it recovers or is deleted. LACKS
    CONTENT says why a replica is not known to have all blobs and payloads of the replica that answers.

    \b
    souverixctl get replicas
    """
    reply = send_list(session, replica_pb2.ListReplicasRequest(), given, REPLICAS, "no replicas")
    if session.output.is_table:
        session.output.note(format_availability(reply))


@verbs.delete.command("replica")
@click.argument("replica", metavar="REPLICA")
@reason_of_calls
def delete_replica(session: Session, **given: Any) -> None:
    """Remove a replica that is stopped for good. Agents and children forget its addresses.

    Its disk still has the keys of the controller. Erase it, or replace the keys.

    \b
    souverixctl delete replica r2
    """
    reply = send(session, replica_pb2.DeleteReplicaRequest(), given)
    present(session, reply, lambda: session.output.line(f"replica {given['replica']} deleted"))
