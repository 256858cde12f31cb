"""JSON and YAML: the choice of parser, merge keys, numbers, limits and error locations."""

from pathlib import PurePath
from typing import Any

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from souverix.cli.output.json_yaml import write_yaml
from souverix.formatting import normalize_numbers
from souverix.inputs.document_values import MAX_DEPTH
from souverix.inputs.documents import parse_documents
from souverix.inputs.text import MAX_INPUT_BYTES, InputError


def parse(text: str, name: str = "a.yaml") -> Any:
    (document,) = parse_documents(text, PurePath(name))
    return document


def reject(text: str, name: str = "a.yaml") -> str:
    with pytest.raises(InputError) as raised:
        parse(text, name)
    return str(raised.value)


@pytest.mark.parametrize(
    ("name", "is_json"), [("a.json", True), ("A.JSON", True), ("a.YML", False), ("a", False), ("tmp.x7Gh", False)]
)
def test_the_suffix_selects_the_parser(name: str, is_json: bool) -> None:
    assert parse('{\n\t"a":1,\r\n\t"b": ["\\/"]\n}', name) == {"a": 1, "b": ["/"]}
    if is_json:
        assert "not valid JSON" in reject("a: 1", name)
    else:
        assert parse("a: 1", name) == {"a": 1}


@pytest.mark.parametrize(
    ("text", "error"),
    [
        ('{\n  "port": 5060 // SIP\n}', "line 2: not valid JSON at column 16: comments are not allowed"),
        ('{\n  // "debug": true,\n  "port": 5060\n}', "line 2: not valid JSON at column 3: comments are not allowed"),
        ('{"a": "NaN",\n"b": NaN}', "line 2: not valid JSON at column 6: NaN is not allowed"),
        ('{"a": -Infinity}', "line 1: not valid JSON at column 7: -Infinity is not allowed"),
        ('{"a": 1,\n}', "line 1: not valid JSON at column 8: Illegal trailing comma"),
        ("\n", "not valid JSON: the file is empty"),
        ('{"a": 1e999}', "1e999 is too large"),
        ('{"a": 9007199254740993}', "9007199254740993 is too large"),
        ('{"a": 1, "a": 2}', "duplicate key 'a'"),
    ],
)
def test_invalid_json_is_never_read_as_yaml(text: str, error: str) -> None:
    assert reject(text, "a.json").startswith(error)


@pytest.mark.parametrize(
    ("merging", "value"),
    [
        ("{<<: *a, x: 0}", {"x": 0, "y": 1}),
        ("{x: 0, <<: *a}", {"x": 0, "y": 1}),
        ("{<<: [*a, *b]}", {"x": 1, "y": 1, "z": 2}),
        ("{<<: [*b, *a]}", {"x": 2, "y": 1, "z": 2}),
        ("{<<: {<<: *a, y: 3}}", {"x": 1, "y": 3}),
        ("{'<<': 1}", {"<<": 1}),
    ],
)
def test_own_keys_override_merged_keys(merging: str, value: dict[str, int]) -> None:
    document = parse(f"a: &a {{x: 1, y: 1}}\nb: &b {{x: 2, z: 2}}\nc: {merging}")
    assert document == {"a": {"x": 1, "y": 1}, "b": {"x": 2, "z": 2}, "c": value}


@pytest.mark.parametrize("text", ["a: b\t# note\n", "a:\tb\n", "a: b\t\n", "a: >-\r\n  b\r\n", "a: b\r\n"])
def test_tabs_and_crlf_are_whitespace(text: str) -> None:
    assert parse(text) == {"a": "b"}


@pytest.mark.parametrize(
    ("text", "error"),
    [
        ("a:\n\tb: 1", "line 2: not valid YAML: a tab cannot be used for indentation"),
        ("ø: x\n\tb: 1", "line 2: not valid YAML: a tab cannot be used for indentation"),
        ("øø: 1\nb: \0", "line 2: not valid YAML: control characters are not allowed (U+0000)"),
        ("a: 1\nb: 'hunter2\nc: 3\n", "line 2: not valid YAML: while scanning a quoted scalar"),
        ("a: 1\nb: *hunter2", "line 2: an alias must follow"),
        ("a: &a [*a]", "line 1: an alias must follow"),
        ("a: &a {}\nb: {<<: *a, x: 1,\n  x: 2}", "line 3: duplicate key 'x'"),
        ("a: &a {}\nb:\n  <<: *a\n  <<: *a", "line 4: duplicate key '<<'"),
        ("a:\n  port:\xa05060", "line 2: a no-break space"),
        ("a:\n\xa0\xa0port: 5060", "line 2: a no-break space"),
        ("a: !!bool hunter2", "cannot read a value as the type in its !! tag"),
        ("<<: 1", "line 1: the value of << must be a mapping"),
        ("a: {{ value }}", "line 1: a key must be a string"),
        ("!secret hunter2: 1", "line 1: a !secret key is not a string"),
    ],
)
def test_invalid_yaml_is_reported_with_its_line_but_not_its_values(text: str, error: str) -> None:
    assert reject(text).startswith(error)
    assert "hunter2" not in reject(text)


@pytest.mark.parametrize("number", ["1.10", "1.0", "12345e7", "1e-1", "1E3", "-0", "1e999", "0.12345678901234567890"])
def test_a_yaml_number_that_would_be_rewritten_must_be_quoted(number: str) -> None:
    assert reject(f"a: 1\ntag: {number}").startswith(f"line 2: {number} ")
    assert "quote it" in reject(f"tag: {number}")
    assert parse(f"tag: '{number}'") == {"tag": number}


@given(st.floats(allow_nan=False, allow_infinity=False))
def test_every_number_can_be_read_as_it_is_printed(number: float) -> None:
    document = normalize_numbers({"a": number})
    assert parse(write_yaml(document)) == parse(f"a: {document['a']!r}") == document


@given(st.text() | st.text(" \t\n\r\xa0\x85\u2028\ufeff:-#?a1🐟", max_size=100))
@example("a:\xa0b")
@example("\x85")
def test_every_string_can_be_read_as_it_is_printed(text: str) -> None:
    assert parse(write_yaml({text: [text]})) == {text: [text]}


def test_aliases_count_towards_the_size_limit() -> None:
    levels = [f"a{level + 1}: &a{level + 1} [{', '.join([f'*a{level}'] * 10)}]" for level in range(9)]
    assert len(parse("\n".join(["a0: &a0 [x]", *levels[:3]]))["a3"]) == 10
    assert "beyond the size limit" in reject("\n".join(["a0: &a0 [x]", *levels]))
    assert "beyond the size limit" in reject("\n".join(["a0: &a0 ''", *levels]))
    assert "beyond the size limit" in reject("---\n".join(["\n".join(["a0: &a0 [x]", *levels[:4], ""])] * 100))
    assert "beyond the size limit" in reject(f"a: &a {'x' * (MAX_INPUT_BYTES // 2)}\nb: *a")


@pytest.mark.parametrize("name", ["a.yaml", "a.json"])
def test_nesting_is_limited(name: str) -> None:
    assert parse("[" * MAX_DEPTH + "]" * MAX_DEPTH, name)
    assert f"limit of {MAX_DEPTH} levels" in reject("[" * (MAX_DEPTH + 1) + "]" * (MAX_DEPTH + 1), name)
    for opening in ("[", "- " if name == "a.yaml" else '{"a":'):
        assert "nest" in reject(opening * 1_000_000, name)


def test_aliases_count_towards_the_nesting_limit() -> None:
    lines = ["- &a0 x", *(f"- &a{level + 1} [*a{level}]" for level in range(MAX_DEPTH))]
    assert parse("\n".join(lines[:-1]))
    assert reject("\n".join(lines)).startswith(f"line {len(lines)}: the document is nested deeper")
