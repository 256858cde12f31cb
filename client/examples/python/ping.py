"""Pings a node and watches the result. `souverixctl config env` prints the environment variables."""

import os
import sys

from souverix.client import Client, Context
from souverix.v1.command_pb2 import DeliveryState, IssueCommandRequest, WatchDeliveriesRequest

address, certs, server_name = (os.environ.get(name, "") for name in ("ADDR", "CERTS", "SERVER_NAME"))
if len(sys.argv) != 2 or not (address and certs and server_name):
    sys.exit("usage: ADDR=... CERTS=... SERVER_NAME=... ping.py NODE")
node = sys.argv[1]

with Client(Context(server=address, tls=certs, server_name=server_name)) as client:
    issued = client.call(IssueCommandRequest(targets={"nodes": [node]}, action={"ping": {}}))

    # The stream ends when the command has finished on every target.
    for update in client.stream(WatchDeliveriesRequest(name=issued.command.name)):
        if update.HasField("changed"):
            print(update.changed.node, DeliveryState.Name(update.changed.state))
