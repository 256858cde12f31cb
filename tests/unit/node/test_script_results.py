"""A script's result is masked first, and then cut to its limit."""

import json

import pytest
from google.protobuf.json_format import MessageToDict
from hypothesis import given
from hypothesis import strategies as st

from souverix.node.scripts.protocol import CAPTURE_BYTES, MAX_MESSAGE_BYTES, Capture, Outcome, Reply, decode, encode
from souverix.node.scripts.results import MAX_JSON_DEPTH, build_result
from souverix.v1.script_pb2 import ScriptResult

SECRET = "QWERTYUIOPASDFGH"


def build(
    stdout: bytes = b"", stderr: bytes = b"", document: bytes = b"", *secrets: str, limit: int = 4096
) -> ScriptResult:
    out, err, structured = (Capture().append(data) for data in (stdout, stderr, document))
    return build_result(Outcome(exit_code=0, stdout=out, stderr=err, json=structured), secrets or [SECRET], limit)


@given(sizes=st.lists(st.sampled_from([0, 1, CAPTURE_BYTES - 1, CAPTURE_BYTES, 3 * CAPTURE_BYTES]), max_size=4))
def test_a_capture_does_not_depend_on_how_the_output_was_written(sizes: list[int]) -> None:
    chunks, capture = [bytes([250 + index]) * size for index, size in enumerate(sizes)], Capture()
    for chunk in chunks:
        capture = capture.append(chunk)
    assert capture == Capture().append(b"".join(chunks))
    assert len(capture.head) + capture.gap_bytes + len(capture.tail) == sum(sizes)
    assert len(capture.head + capture.tail) <= 2 * CAPTURE_BYTES


def test_the_largest_outcome_fits_into_a_message() -> None:
    capture = Capture().append(b"\xff" * 3 * CAPTURE_BYTES)
    reply = Reply(outcome=Outcome(stdout=capture, stderr=capture, json=capture))
    assert len(line := encode(reply)) < MAX_MESSAGE_BYTES
    assert decode(Reply, line) == reply


@given(
    limit=st.sampled_from([1024, 4096, 65536]),
    counts=st.tuples(*[st.sampled_from([0, 100, 490, 2030, 4070, 70_000, 300_000])] * 3),
    character=st.sampled_from(["x", "é", "€"]),
)
def test_the_result_fits_and_accounts_for_every_byte(limit: int, counts: tuple[int, ...], character: str) -> None:
    stdout, stderr = (f"<{character * count}>".encode() for count in counts[:2])
    result = build(stdout, stderr, json.dumps("j" * counts[2]).encode(), limit=limit)
    assert result.ByteSize() <= limit
    assert result.HasField("json") != bool(result.json_error)
    for text, dropped_bytes, data in (
        (result.stdout, result.stdout_dropped_bytes, stdout),
        (result.stderr, result.stderr_dropped_bytes, stderr),
    ):
        start, marker, end = text.partition(f"\n[... {dropped_bytes} bytes truncated ...]\n")
        assert (text[0], text[-1], bool(marker)) == ("<", ">", bool(dropped_bytes))
        assert data.startswith(start.encode())
        assert data.endswith(end.encode())
        assert len((start + end).encode()) + dropped_bytes == len(data)


def test_a_short_stream_leaves_its_space_to_the_other() -> None:
    result = build(b"x" * 10_000, b"the cause")
    assert (result.stderr, len(result.stdout) > 4000) == ("the cause", True)


def test_invalid_utf8_is_replaced() -> None:
    assert build(b"a\xff\0b\xe2\x82").stdout == "a\ufffd\0b\ufffd"


@pytest.mark.parametrize("shift", range(0, 200, 23))
@pytest.mark.parametrize("count", [600, 3000])
def test_no_cut_reveals_part_of_a_secret(shift: int, count: int) -> None:
    """The secret is so long that the masked output next to the supervisor's cut fits into the result."""
    secret = SECRET * 12
    for limit in (1024, 65536):
        result = build(b"." * shift + f"{secret} ".encode() * count + b"." * shift, b"", b"", secret, limit=limit)
        assert "[secret]" in result.stdout
        assert not set(result.stdout) & set(SECRET)


def test_overlapping_secrets_are_masked_together() -> None:
    assert build(b"<abcdef> <abcd abcd>", b"", b"", "abcd", "cdef", "bc").stdout == "<[secret]> <[secret] [secret]>"


def test_secrets_are_masked_anywhere_in_json() -> None:
    document = rb'{"QWERTY": ["a \u0051WERTY", 91234, 7, true, null], "copy": {"z": 1, "a": [2]}}'
    result = build(b"", b"", document, "QWERTY", "1234", '{"a":[2],"z":1}')
    assert MessageToDict(result.json) == {"[secret]": ["a [secret]", "[secret]", 7, True, None], "copy": "[secret]"}


@pytest.mark.parametrize(
    ("document", "message"),
    [
        (b'{"private": }', "the result is not valid JSON: line 1, column 13"),
        (b"1\n2", "the result is not valid JSON: line 2, column 1"),
        (b'"\xff"', "the JSON result is not valid UTF-8"),
        (rb'"\ud800"', "the JSON result is not valid UTF-8"),
        (b"[NaN]", "the JSON result contains a number that is not finite"),
        (b"1e999", "the JSON result contains a number that is not finite"),
        (b"[" * 17 + b"]" * 17, "the JSON result is nested more than 16 levels deep"),
        (b"[" * 100_000, "the JSON result is nested more than 16 levels deep"),
        (b"[" + b"1," * 1000 + b"1]", "the JSON result is larger than 3072 bytes"),
    ],
    ids=lambda value: ascii(value[-16:]),
)
def test_unusable_json_is_explained_without_quoting_it(document: bytes, message: str) -> None:
    result = build(b"kept", b"", document)
    assert (result.json_error, result.HasField("json"), result.stdout) == (message, False, "kept")


def test_the_deepest_json_can_be_parsed_again() -> None:
    result = build(b"", b"", b'{"a":' * MAX_JSON_DEPTH + b"1" + b"}" * MAX_JSON_DEPTH)
    assert ScriptResult.FromString(result.SerializeToString()).HasField("json")


def test_output_is_withheld_if_the_secrets_are_unknown() -> None:
    capture = Capture().append(json.dumps(SECRET).encode())
    result = build_result(Outcome(exit_code=3, stdout=capture, stderr=capture, json=capture), None, 4096)
    assert (result.exit_code, "withheld" in result.stdout) == (3, True)
    assert SECRET.encode() not in result.SerializeToString()
