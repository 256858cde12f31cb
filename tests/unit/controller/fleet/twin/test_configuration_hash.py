import hashlib

import pytest
from google.protobuf.struct_pb2 import Struct

from controller.fleet.configuration_drift import MAX_CACHED_BYTES, compute_configuration_hash
from federation.errors import InvalidWrite
from souverix.trust.canonical_json import MAX_DEPTH


def struct(document: dict[str, object]) -> Struct:
    made = Struct()
    made.update(document)
    return made


@pytest.mark.parametrize(
    ("document", "spelled"),
    [
        ({}, "{}"),
        ({"b": 1, "a": [True, None, "x\n\u00fc"]}, '{"a":[true,null,"x\\n\u00fc"],"b":1}'),
        ({"\U0001f600": '\u20ac"\\/', "\ufb33": 2}, '{"\U0001f600":"\u20ac\\"\\\\/","\ufb33":2}'),
        (
            {"n": [-0.0, -0.5, 1e20, 1e21, 1e-6, 1e-7, 123456789012, 1.5e300, 5e-324]},
            '{"n":[0,-0.5,100000000000000000000,1e+21,0.000001,1e-7,123456789012,1.5e+300,5e-324]}',
        ),
    ],
)
def test_document_is_hashed_in_canonical_form(document: dict[str, object], spelled: str) -> None:
    expected = "sha256:" + hashlib.sha256(spelled.encode()).hexdigest()

    assert compute_configuration_hash(struct(document)) == expected


def test_document_without_a_json_representation_is_rejected() -> None:
    endless: dict[str, object] = {}
    for _ in range(MAX_DEPTH):
        endless = {"a": endless}
    empty = Struct()
    empty.fields["a"].SetInParent()
    for made in (struct(endless), struct({"a": float("nan")}), empty):
        with pytest.raises(InvalidWrite):
            compute_configuration_hash(made)


def test_large_and_repeated_documents_hash_consistently() -> None:
    for size in (1, MAX_CACHED_BYTES):
        made = struct({"a": "x" * size})
        spelled = '{"a":"' + "x" * size + '"}'
        expected = "sha256:" + hashlib.sha256(spelled.encode()).hexdigest()
        assert [compute_configuration_hash(made), compute_configuration_hash(made)] == [expected, expected]
