"""The options of gRPC servers to which all nodes of a zone connect at once.

By default, gRPC cancels calls at random when more than 1,000 wait to be accepted, and each one after 30 s. By then
their TLS handshakes are paid for, and the callers dial again.
"""

#: Calls that may wait to be accepted: twice the nodes of a full zone.
MAX_PENDING_CALLS = 20_000

#: How long a call may wait. It is longer than agents do, and gRPC drops the calls of those who have left.
MAX_PENDING_S = 300

#: Only for listeners that require a certificate: a waiting call holds memory.
PENDING_CALL_OPTIONS = (
    ("grpc.server.max_pending_requests", MAX_PENDING_CALLS),
    ("grpc.server.max_pending_requests_hard_limit", MAX_PENDING_CALLS),
    ("grpc.server_max_unrequested_time_in_server", MAX_PENDING_S),
)
