"""gRPC server options for handling all of a zone's nodes connecting at once.

By default, gRPC randomly cancels RPCs when more than 1,000 are waiting to be accepted, and cancels any RPC that waits
for 30 s. That wastes the completed TLS handshakes, and the clients reconnect and repeat them.
"""

#: Maximum number of RPCs waiting to be accepted: twice the node count of a full zone.
MAX_PENDING_CALLS = 20_000

#: Maximum wait for an RPC. It exceeds the agents' own timeout, and gRPC drops the RPCs of clients that disconnect.
MAX_PENDING_S = 300

#: Use these only on listeners that require a client certificate, because each waiting RPC consumes memory.
PENDING_CALL_OPTIONS = (
    ("grpc.server.max_pending_requests", MAX_PENDING_CALLS),
    ("grpc.server.max_pending_requests_hard_limit", MAX_PENDING_CALLS),
    ("grpc.server_max_unrequested_time_in_server", MAX_PENDING_S),
)
