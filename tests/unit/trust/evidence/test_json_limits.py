import json

import pytest

from souverix.trust.evidence.documents import MAX_DEPTH, BadDocument, read_json


def read(data: bytes, max_bytes: int = 10_000, max_values: int = 1_000) -> object:
    return read_json(data, max_bytes=max_bytes, max_values=max_values)


def reason(data: bytes, **bounds: int) -> str:
    with pytest.raises(BadDocument) as exc_info:
        read(data, **bounds)
    return exc_info.value.reason


def test_plain_json_is_read() -> None:
    document = {"a": [1, 2.5, None, True, "é\\u0041 {["], "b": {}}
    assert read(json.dumps(document).encode()) == document


def test_size_is_checked_first() -> None:
    assert reason(b"[" * 11, max_bytes=10) == "DOCUMENT_TOO_LARGE"


@pytest.mark.parametrize("opening", [b"[", b'{"a":'])
def test_deep_nesting_is_rejected_without_recursion(opening: bytes) -> None:
    assert reason(opening * (MAX_DEPTH + 1)) == "DOCUMENT_TOO_DEEP"
    assert reason(opening * 1_000_000, max_bytes=10_000_000) == "DOCUMENT_TOO_DEEP"


def test_brackets_in_strings_do_not_count_as_nesting() -> None:
    assert read(json.dumps("[" * 100).encode()) == "[" * 100
    assert read(json.dumps('\\"' + "{" * 100).encode()) == '\\"' + "{" * 100


def test_number_of_values_is_bounded() -> None:
    assert reason(b"[" + b"1," * 2000 + b"1]") == "DOCUMENT_TOO_FULL"
    assert reason(b"[" + b"{}," * 2000 + b"1]") == "DOCUMENT_TOO_FULL"


def test_duplicate_key_is_rejected() -> None:
    assert reason(b'{"a": 1, "b": {"x": 1, "x": 2}}') == "DOCUMENT_AMBIGUOUS"
    assert reason(b'{"a": 1, "\\u0061": 2}') == "DOCUMENT_AMBIGUOUS"


@pytest.mark.parametrize(
    "data", [b"", b"nul", b"[1", b"NaN", b"[Infinity]", b"1e999", b"9" * 100, b"[1] [2]", b"'a'", b'"a\n"']
)
def test_non_strict_json_is_rejected(data: bytes) -> None:
    assert reason(data) == "DOCUMENT_NO_JSON"


@pytest.mark.parametrize("data", [b'"\xff"', b'"\\ud800"', b'{"\\udc00": 1}'])
def test_text_must_be_unicode(data: bytes) -> None:
    assert reason(data) == "DOCUMENT_NO_UNICODE"


def test_errors_include_a_readable_document_name() -> None:
    """No error exposes a raw Python message."""
    for data, words in {
        b"": "the document is empty",
        b"\xef\xbb\xbf \n": "the document is empty",
        b" \n<bom/>": "the document is XML",
        '{"a": 1}'.encode("utf-16"): "the document is not valid UTF-8; .* not as UTF-16",
        b'{"a": 1,\n b: 2}': "invalid JSON at line 2, column 2",
    }.items():
        with pytest.raises(BadDocument, match=words):
            read(data)
    assert read(b'\xef\xbb\xbf{"a": 1}') == {"a": 1}


def test_unterminated_string_is_rejected_quickly() -> None:
    assert reason(b'"' + b"\\" * 9_999) == "DOCUMENT_NO_JSON"
