"""Parsing of user-supplied documents from files and assignments, including invalid input."""

from pathlib import Path

import pytest
import yaml
from google.protobuf.json_format import MessageToDict
from google.protobuf.struct_pb2 import Struct

from souverix.cli.configuration_keys import edit_configuration
from souverix.cli.documents import parse_into, read_configuration, read_document, read_resource
from souverix.cli.output.json_yaml import write_yaml
from souverix.client.errors import BadInput
from souverix.inputs.text import MAX_INPUT_BYTES
from souverix.trust.errors import FilesUnusable
from souverix.v1.node_pb2 import Node
from souverix.v1.policy_pb2 import Policy, PolicySpec


def write_file(path: Path, text: str) -> str:
    path.write_text(text, encoding="utf-8")
    return str(path)


def apply_edits(assignments: list[str], present: Struct | None = None) -> Struct:
    document = present or Struct()
    edit_configuration(document, assignments)
    return document


def test_assignments_build_a_nested_document() -> None:
    document = apply_edits(["stir.mode=enforce", "stir.level=3", "on=true", "x=a=b"])
    assert MessageToDict(document) == {"stir": {"mode": "enforce", "level": 3.0}, "on": True, "x": "a=b"}


def test_assignments_preserve_other_fields_of_the_existing_document() -> None:
    present = Struct()
    present.update({"stir": {"mode": "observe", "level": 3}})
    document = apply_edits(["stir.mode=enforce"], present)
    assert MessageToDict(document) == {"stir": {"mode": "enforce", "level": 3.0}}


@pytest.mark.parametrize("assignments", [["a=1", "a=true"], ["a=[0]", "a=[false]"], ["a.b.c=1", "a=2"]])
def test_an_assignment_cannot_discard_an_earlier_assignment(assignments: list[str]) -> None:
    with pytest.raises(BadInput):
        apply_edits(assignments)


def test_an_assignment_can_extend_or_repeat_an_earlier_assignment() -> None:
    document = apply_edits(["ab.c=1", 'a={"b": 1}', "a.c=2", "a.c=2"])
    assert MessageToDict(document) == {"ab": {"c": 1.0}, "a": {"b": 1.0, "c": 2.0}}


@pytest.mark.parametrize(
    ("assignments", "expected"),
    [
        (['"vm.swappiness"=10'], {"vm.swappiness": 10}),
        (['hosts."a.example".port=1', "hosts.b=2"], {"hosts": {"a.example": {"port": 1}, "b": 2}}),
        (['"a.b"=1', "a=2"], {"a.b": 1, "a": 2}),
        (['"a"=1', "a=1"], {"a": 1}),
    ],
)
def test_a_quoted_key_can_contain_dots(assignments: list[str], expected: dict[str, object]) -> None:
    assert MessageToDict(apply_edits(assignments)) == expected


@pytest.mark.parametrize("key", ["a..b", ".a", "a.", '"a', 'a"b"', '"\\q"'])
def test_a_malformed_key_is_rejected(key: str) -> None:
    with pytest.raises(BadInput, match="invalid configuration key"):
        apply_edits([f"{key}=1"])


def test_an_existing_dotted_key_is_not_duplicated_as_nested_keys() -> None:
    with pytest.raises(BadInput, match=r'has the key hosts\."a\.example"\.port'):
        apply_edits(["hosts.a.example.port=2"], apply_edits(['hosts."a.example".port=1']))


def test_a_date_in_a_file_stays_a_string(tmp_path: Path) -> None:
    document = read_configuration(write_file(tmp_path / "c.yaml", "new: 2026-02-27\n"))
    assert MessageToDict(document) == {"new": "2026-02-27"}


@pytest.mark.parametrize("assignment", ["novalue", "=1", " =1", "a=[1", "a.b=1"])
def test_invalid_assignments_are_rejected(assignment: str) -> None:
    present = Struct()
    present.update({"a": 5})
    with pytest.raises(BadInput):
        apply_edits([assignment], present)


@pytest.mark.parametrize(
    ("text", "cause"),
    [
        ("a: [1", "not valid YAML"),
        ("- 1\n", "is not a mapping"),
        ("", "is not a mapping"),
        ("a: 1\na: 2\n", "duplicate key"),
        ("1: x\n", "not a string"),
        ("a: !!python/object:os.system {}\n", "not valid YAML"),
        ("[" * 2000, "nest(ed|ing) de"),
    ],
)
def test_invalid_document_files_are_rejected(tmp_path: Path, text: str, cause: str) -> None:
    with pytest.raises(BadInput, match=cause):
        read_document(write_file(tmp_path / "bad.yaml", text))


def test_missing_oversized_or_binary_file_is_rejected(tmp_path: Path) -> None:
    with pytest.raises(FilesUnusable, match="failed to read"):
        read_document(str(tmp_path / "none.yaml"))
    with pytest.raises(FilesUnusable, match="exceeds the size limit"):
        read_document(write_file(tmp_path / "big.yaml", "#" * (MAX_INPUT_BYTES + 1)))
    (tmp_path / "binary").write_bytes(b"\xff\xfe")
    with pytest.raises(BadInput, match="UTF-8"):
        read_document(str(tmp_path / "binary"))


@pytest.mark.parametrize(
    "text",
    [
        "version: v1\n",
        "spec: {version: v1}\n",
        "policy: {id: p, spec: {version: v1}}\n",
        '{"policy": {"spec": {"version": "v1"}}}',
    ],
)
def test_input_can_be_a_spec_a_resource_or_a_printed_response(tmp_path: Path, text: str) -> None:
    resource = read_resource(write_file(tmp_path / "p.yaml", text), "policy", Policy)
    assert resource.spec == PolicySpec(version="v1")


def test_unknown_field_outside_the_spec_is_rejected(tmp_path: Path) -> None:
    file = write_file(tmp_path / "n.yaml", "spec: {zone: north}\ndesiredStat: {targetVersion: v1}\n")
    with pytest.raises(BadInput, match="desiredStat"):
        read_resource(file, "node", Node)


@pytest.mark.parametrize(
    ("spec", "problem"),
    [
        ("verison: v1", "unknown field verison; valid fields: displayName, version,"),
        ("components: [sip]", "components must be a mapping"),
        ("components: {a: {targetVersion: 1.10}}", "components.a.targetVersion must be a string"),
        ("components: {a: {configuration: x}}", "components.a.configuration must be a mapping"),
        ("tags: sip", "tags must be a list"),
        ("configurationMode: x", "configurationMode must be one of CONFIGURATION_MODE_"),
        ("strategy: {soak_time: 10m}", "strategy.soak_time must be a duration in seconds"),
        ("strategy: {soakTime: 10m}", "strategy.soakTime must be a duration in seconds, such as 600s"),
        ("strategy: {maxUnavailable: 25%}", "strategy.maxUnavailable must be a non-negative"),
        ("strategy: {waves: [{percent: 5}, 30%]}", "strategy.waves[1] must be a mapping"),
    ],
)
def test_invalid_field_is_reported_with_its_path_and_reason(spec: str, problem: str) -> None:
    with pytest.raises(BadInput) as raised:
        parse_into(yaml.safe_load(spec), PolicySpec(), "p.yaml")
    assert str(raised.value).startswith(f"p.yaml: {problem}")


#: Strings that YAML 1.1 parses as a boolean, a number in another base, a time of day or a date.
PLAIN_TEXT = ["off", "no", "Yes", "on", "y", "0755", "0x1F", "02:00", "1_000", "2026-02-27", "+1", ".5", "=", "1.2.3",
              "a: b", "- a", "a # b", "&a", "*a", "!x", "NaN", "Infinity", " x ", ""]  # fmt: skip


@pytest.mark.parametrize("text", PLAIN_TEXT)
def test_assignment_value_is_a_string_unless_it_is_json(text: str) -> None:
    document = apply_edits([f"a={text}"])
    assert MessageToDict(document) == {"a": text}


@pytest.mark.parametrize(
    ("text", "value"),
    [("false", False), ("null", None), ("-3", -3.0), ("2.5", 2.5), ('"off"', "off"), ("[1, 2]", [1.0, 2.0]),
     ('{"b": {"c": "d"}}', {"b": {"c": "d"}}), ('"1.10"', "1.10")],
)  # fmt: skip
def test_assignment_value_can_be_json(text: str, value: object) -> None:
    document = apply_edits([f"a={text}"])
    assert MessageToDict(document) == {"a": value}


@pytest.mark.parametrize(
    "text", ["1.10", "1.0", "1e3", "12345678901234567890", "9" * 400, "1e999", "{a: 1}", "[::1]:7400", '"a',
             '{"a": 1, "a": 2}', "[" * 5000],
)  # fmt: skip
def test_lossy_value_is_rejected_with_a_quoting_hint(text: str) -> None:
    with pytest.raises(BadInput) as exc_info:
        apply_edits([f"a={text}"])
    quoted = exc_info.value.next_step.partition("'")[2].removesuffix("'")
    document = apply_edits([f"a={quoted}"])
    assert MessageToDict(document) == {"a": text}


def test_unquoted_scalars_are_strings_unless_valid_json(tmp_path: Path) -> None:
    file = write_file(
        tmp_path / "c.yaml", "mode: off\nfile: 0755\nat: 02:00\nnone: null\nempty:\non: true\nlevel: 3\nshare: 0.1\n"
    )
    assert read_document(file) == {
        "mode": "off", "file": "0755", "at": "02:00", "none": None, "empty": None, "on": True, "level": 3,
        "share": 0.1,
    }  # fmt: skip


def test_a_json_file_is_read_as_json(tmp_path: Path) -> None:
    file = write_file(tmp_path / "c.json", '{"a": "\\ud83d\\ude00", "b": 1E2, "c": "off"}')
    assert read_document(file) == {"a": "😀", "b": 100.0, "c": "off"}


@pytest.mark.parametrize("text", ["a: 9007199254740993\n", '{"a": 9007199254740993}', '{"a": 1, "a": 2}'])
def test_file_with_lossy_values_is_rejected(tmp_path: Path, text: str) -> None:
    with pytest.raises(BadInput):
        read_document(write_file(tmp_path / "c", text))


@pytest.mark.parametrize("text", [*PLAIN_TEXT, "true", "null", "3", "1e3", "1.5E7", "1.0", "~", "<<"])
def test_strings_round_trip_through_yaml_output(tmp_path: Path, text: str) -> None:
    printed = write_yaml({"a": text})
    assert read_document(write_file(tmp_path / "c.yaml", printed)) == {"a": text}
    assert yaml.safe_load(printed) == {"a": text}
