from federation.events.aspects import NODE_SPEC
from federation.events.codec import Write
from federation.events.identifiers import Lane, Origin, StreamId
from federation.state.requests import IdempotencyCache, RequestOutcome, request_digest
from souverix.v1 import node_pb2

STREAM = StreamId("edge-a1", Origin("edge-a1-control", "1"), Lane.STATE)
USER = "user:a"
DIGEST = b"8 bytes."
METHOD = "/souverix.v1.NodeService/UpdateNode"


def note(requests: IdempotencyCache, request_id: str, sequence: int) -> None:
    head = (STREAM.origin, sequence, 1, "nodes/n1", NODE_SPEC, (), (1,))
    write = Write(*head, request_id, USER, False, (), b"", DIGEST)
    requests.add(STREAM, write, sequence + 10)


def test_request_is_cached_with_its_first_write() -> None:
    requests = IdempotencyCache()
    note(requests, "r1", 1)
    note(requests, "r1", 2)
    assert requests.get((USER, "r1")) == RequestOutcome("nodes/n1", "node_spec", STREAM, 1, 11, DIGEST)
    assert (USER, "r1") in requests
    assert len(requests) == 1


def test_requests_from_different_principals_are_distinct() -> None:
    requests = IdempotencyCache()
    note(requests, "r1", 1)
    assert requests.get(("user:b", "r1")) is None
    assert (USER, "r2") not in requests


def test_oldest_requests_are_evicted_at_the_limit() -> None:
    requests = IdempotencyCache(capacity=2)
    for number in range(1, 5):
        note(requests, f"r{number}", number)
    assert len(requests) == 2
    assert requests.evicted_count == 2
    assert (USER, "r2") not in requests
    assert [requests.unpack(packed).sequence for _, packed in requests.newest_entries(5)] == [3, 4]
    assert [requests.unpack(packed).sequence for _, packed in requests.newest_entries(1)] == [4]


def update_request(**fields: str) -> node_pb2.UpdateNodeRequest:
    request = node_pb2.UpdateNodeRequest(node=node_pb2.Node(name="nodes/n1", **fields))
    request.node.spec.labels.update({"site": "lisbon", "rack": "7"})
    return request


def test_request_identity_ignores_field_order() -> None:
    request = update_request(etag="e1")
    parts = (
        node_pb2.UpdateNodeRequest(node=node_pb2.Node(etag="e1")),
        node_pb2.UpdateNodeRequest(node=node_pb2.Node(spec=node_pb2.NodeSpec(labels={"rack": "7"}))),
        node_pb2.UpdateNodeRequest(node=node_pb2.Node(spec=node_pb2.NodeSpec(labels={"site": "lisbon"}))),
        node_pb2.UpdateNodeRequest(node=node_pb2.Node(name="nodes/n1")),
    )
    turned = b"".join(part.SerializeToString() for part in parts)
    assert turned != request.SerializeToString(deterministic=True)
    again = node_pb2.UpdateNodeRequest.FromString(turned)
    assert request_digest(METHOD, again) == request_digest(METHOD, request)


def test_request_identity_ignores_response_options() -> None:
    waiting = update_request()
    waiting.request_id, waiting.durable_at = "r1", "global"
    assert request_digest(METHOD, waiting) == request_digest(METHOD, update_request())


def test_request_identity_covers_the_method_and_all_other_fields() -> None:
    digest = request_digest(METHOD, update_request())
    assert digest != request_digest(METHOD, update_request(etag="e1"))
    assert digest != request_digest("/souverix.v1.NodeService/DeleteNode", update_request())
