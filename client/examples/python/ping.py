"""Pings a node and prints the result. `souverixctl config env` prints the environment variables."""

import os
import sys

from souverix.client import Client, Context
from souverix.v1.command_pb2 import IssueCommandRequest

address, certs, server_name = (os.environ.get(name, "") for name in ("ADDR", "CERTS", "SERVER_NAME"))
if len(sys.argv) != 2 or not (address and certs and server_name):
    sys.exit("usage: ADDR=... CERTS=... SERVER_NAME=... ping.py NODE")
node = sys.argv[1]

with Client(Context(server=address, tls=certs, server_name=server_name)) as client:
    command = client.command(IssueCommandRequest(targets={"nodes": [node]}, action={"ping": {}}))
    for result in command.results():
        print(result.node, result.state)
