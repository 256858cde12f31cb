"""Pings a node and watches the result."""

import sys

from souverix.client import Client, Context
from souverix.v1.command_pb2 import DeliveryState, IssueCommandRequest, WatchDeliveriesRequest

if len(sys.argv) != 4:
    sys.exit("usage: ping.py ADDRESS TLS_DIR NODE")
address, tls, node = sys.argv[1:]

with Client(Context(server=address, tls=tls)) as client:
    issued = client.call(IssueCommandRequest(targets={"nodes": [node]}, action={"ping": {}}))

    # The stream ends when the command has finished on every target.
    for update in client.stream(WatchDeliveriesRequest(name=issued.command.name)):
        if update.HasField("changed"):
            print(update.changed.node, DeliveryState.Name(update.changed.state))
