import json

import pytest
import rfc8785
from google.protobuf.struct_pb2 import Struct
from hypothesis import given
from hypothesis import strategies as st

from souverix.trust.canonical_json import MAX_DEPTH
from souverix.trust.documents import Json, document_to_struct, sha256_digest, struct_to_document


def test_digest_format_matches_the_api_schema() -> None:
    empty = "sha256:e3b0c44298fc1c149afbf4c8996fb92427ae41e4649b934ca495991b7852b855"
    assert sha256_digest(b"") == empty


def test_struct_that_is_not_a_valid_document_is_rejected() -> None:
    deepest: dict[str, Json] = {}
    for _ in range(MAX_DEPTH - 1):
        deepest = {"a": deepest}
    assert struct_to_document(document_to_struct(deepest)) == deepest
    empty = Struct()
    empty.fields["a"].SetInParent()
    for struct in (document_to_struct({"a": deepest}), empty):
        with pytest.raises(ValueError, match=r"deeper|no kind"):
            struct_to_document(struct)


@given(
    st.dictionaries(
        st.text(max_size=5),
        st.recursive(
            st.none() | st.booleans() | st.floats(allow_nan=False, allow_infinity=False) | st.text(),
            lambda inner: st.lists(inner, max_size=3) | st.dictionaries(st.text(), inner, max_size=3),
            max_leaves=8,
        ),
        max_size=4,
    )
)
def test_any_document_round_trips_including_through_a_struct(document: dict[str, Json]) -> None:
    spelled = rfc8785.dumps(document)
    assert json.loads(spelled, parse_int=float) == document
    assert rfc8785.dumps(struct_to_document(document_to_struct(document))) == spelled
