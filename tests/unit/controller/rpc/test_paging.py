import base64

import pytest

from controller.rpc.paging import MAX_PAGE_BYTES, MAX_PAGE_SIZE, MAX_TOKEN_BYTES, paginate, parse_page
from federation.errors import InvalidWrite
from souverix.v1 import node_pb2, policy_pb2

#: The default receive limit of gRPC clients.
MAX_MESSAGE_BYTES = 4 * 1024 * 1024


def test_deeply_nested_token_is_rejected() -> None:
    token = base64.urlsafe_b64encode(b"[" * 3000).decode()
    with pytest.raises(InvalidWrite, match="page_token"):
        parse_page(node_pb2.ListNodesRequest(page_token=token))


def test_page_size_has_a_default_and_a_maximum() -> None:
    assert parse_page(node_pb2.ListNodesRequest()).size == 100
    assert parse_page(node_pb2.ListNodesRequest(page_size=5000)).size == MAX_PAGE_SIZE


def test_token_survives_a_page_size_change_but_not_a_query_change() -> None:
    request = node_pb2.ListNodesRequest(page_size=1)
    request.page_token = parse_page(request).token("a")
    request.page_size = 50
    assert parse_page(request).after == "a"

    request.domain = "other"
    with pytest.raises(InvalidWrite, match="a different query"):
        parse_page(request)


def policies_of(sizes: dict[str, int]) -> dict[str, policy_pb2.Policy]:
    return {id_: policy_pb2.Policy(id=id_, name="x" * size) for id_, size in sizes.items()}


def pages(items: dict[str, policy_pb2.Policy], size: int = 100) -> list[list[str]]:
    """Pages through a list, and returns the IDs on each page."""
    request = policy_pb2.ListPoliciesRequest(page_size=size)
    found = []
    while True:
        reply = paginate(request, sorted(items), items.get)
        assert reply.ByteSize() < MAX_MESSAGE_BYTES
        found.append([policy.id for policy in reply.policies])
        request.page_token = reply.next_page_token
        if not request.page_token:
            return found


def test_pages_cover_all_items_once_despite_concurrent_inserts() -> None:
    items = policies_of(dict.fromkeys(("a", "b", "c", "d"), 10))
    request = policy_pb2.ListPoliciesRequest(page_size=2)
    first = paginate(request, sorted(items), items.get)
    request.page_token = first.next_page_token
    items |= policies_of({"aa": 10})
    second = paginate(request, sorted(items), items.get)

    assert [policy.id for policy in first.policies] == ["a", "b"]
    assert [policy.id for policy in second.policies] == ["c", "d"]
    assert not second.next_page_token


def test_a_page_ends_before_the_item_that_would_make_it_too_large() -> None:
    half = MAX_PAGE_BYTES // 2
    items = policies_of({"a": half - 1000, "b": half - 1000, "c": half, "d": 10})
    assert pages(items) == [["a", "b"], ["c", "d"]]


def test_oversized_item_gets_its_own_page() -> None:
    items = policies_of({"a": 10, "b": MAX_PAGE_BYTES + 10, "c": 10})
    assert pages(items) == [["a"], ["b"], ["c"]]


def test_deleted_items_do_not_count_toward_the_page_size() -> None:
    items = {**policies_of({"a": 10, "c": 10}), "b": None}
    assert pages(items, 2) == [["a", "c"]]


@pytest.mark.parametrize("token", ["!", "W1+/", "bm9uc2Vuc2U", "W10", "x" * (MAX_TOKEN_BYTES + 1), "ü"])
def test_invalid_token_is_rejected(token: str) -> None:
    with pytest.raises(InvalidWrite) as exc_info:
        parse_page(node_pb2.ListNodesRequest(page_token=token))

    assert exc_info.value.metadata["field"] == "page_token"
