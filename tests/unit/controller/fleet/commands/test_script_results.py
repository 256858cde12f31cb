"""Script requests, results and catalogues are untrusted input."""

from typing import Any
from unittest.mock import Mock

import pytest

from controller.features.commands.catalogs import parse_catalog
from controller.fleet.commands.issuing import check_action
from controller.fleet.commands.script_results import (
    LARGE_RESULT_BYTES,
    SMALL_RESULT_BYTES,
    enforce_result_limit,
    sanitize_result,
)
from federation.errors import InvalidWrite
from souverix.agent.v1.nodelink_pb2 import CommandResult
from souverix.internal.v1.records_pb2 import CommandRecord
from souverix.node.host.packages import CHUNK_BYTES
from souverix.node.work.script_catalog import build_catalog_blob
from souverix.scripts import MAX_PROBLEMS, MAX_SCRIPTS
from souverix.v1.command_pb2 import DELIVERY_STATE_FAILED, Action
from souverix.v1.script_pb2 import Script, ScriptCatalog, ScriptResult

STATUS: dict[str, Any] = {"exit_code": 3, "duration": {"seconds": 2}}


def enforce(record: CommandRecord, **fields: Any) -> CommandResult:
    state_view = Mock()
    state_view.winner.return_value.body.return_value = record
    result = CommandResult(state=DELIVERY_STATE_FAILED, **fields)
    enforce_result_limit(state_view, "zone", result)
    assert result.state == DELIVERY_STATE_FAILED
    return result


@pytest.mark.parametrize(
    ("script", "parameters", "problem"),
    [
        ("", {}, "is required"),
        ("../clean", {}, "not a valid script name"),
        ("a/b/c", {}, "not a valid script name"),
        ("clean\n", {}, "not a valid script name"),
        ("clean", {"PATH": "/"}, "not a valid parameter name"),
        ("clean", {"path": "é" * 2049}, "longer than 4096 bytes"),
        ("clean", {"path": "a\0"}, "NUL"),
        ("clean", {f"p{number}": "" for number in range(33)}, "too many parameters"),
    ],
)
def test_a_malformed_request_is_rejected_when_issued(script: str, parameters: dict[str, str], problem: str) -> None:
    with pytest.raises(InvalidWrite, match=problem):
        check_action(Action(run_script={"script": script, "parameters": parameters}))


@pytest.mark.parametrize("limit_bytes", [SMALL_RESULT_BYTES, LARGE_RESULT_BYTES])
def test_an_oversized_result_loses_only_its_output(limit_bytes: int) -> None:
    record = CommandRecord(action={"run_script": {}}, max_result_bytes=limit_bytes)
    fitting = ScriptResult(**STATUS, stdout="x" * limit_bytes)
    assert enforce(record, script_result=fitting).script_result == fitting

    oversized = ScriptResult(**STATUS, stdout="x" * 2 * limit_bytes, json={"bool_value": True})
    assert enforce(record, script_result=oversized).script_result == ScriptResult(
        **STATUS, stdout_dropped_bytes=2 * limit_bytes, json_error=f"the result exceeds {limit_bytes} bytes"
    )


def test_other_fields_cannot_evade_the_limit() -> None:
    record, text = CommandRecord(action={"run_script": {}}, max_result_bytes=SMALL_RESULT_BYTES), "x" * 20_000
    result = enforce(record, output={"text": text}, script_result={"signal": text, "json_error": text})
    assert result.ByteSize() < 100
    assert not enforce(CommandRecord(action={"ping": {}}), script_result={"stdout": text}).HasField("script_result")


def test_a_node_cannot_set_the_fields_of_the_controller() -> None:
    result = ScriptResult(stdout="ok", output_withheld=True, restricting_domain="zone", encrypted_output=b"x")
    sanitize_result(result)
    assert result == ScriptResult(stdout="ok")


def test_a_forged_catalogue_keeps_only_valid_scripts() -> None:
    assert parse_catalog(b"\xff").problems == ["the node reported a malformed catalogue"]
    forged = [
        Script(name="b"),
        Script(name="long", timeout={"seconds": 2**60}),
        Script(name="negative", timeout={"seconds": -1}),
        Script(name="a"),
        Script(name="a"),
        Script(name="--flag"),
        Script(name="wide", parameters=[{"name": "x", "choices": ["y"] * 65}]),
        Script(name="c", parameters=[{"name": "x=y"}]),
        Script(name="d", parameters=[{"name": "x"}, {"name": "x"}]),
    ]
    assert parse_catalog(ScriptCatalog(scripts=forged).SerializeToString()) == ScriptCatalog(
        scripts=[{"name": "a"}, {"name": "b"}],
        problems=["invalid, duplicate or excess scripts in the node's catalogue: 7"],
    )


def test_a_forged_catalogue_is_no_longer_than_a_real_one() -> None:
    forged = ScriptCatalog(scripts=[{"name": f"s{number}"} for number in range(1000)], problems=[""] * 1000)
    catalog = parse_catalog(forged.SerializeToString())
    assert (len(catalog.scripts), len(catalog.problems)) == (MAX_SCRIPTS, MAX_PROBLEMS + 1)


def test_an_oversized_catalogue_is_reported_in_part() -> None:
    scripts = [Script(name=f"script-{number:03}", description="x" * 8000) for number in range(128)]
    blob = build_catalog_blob(ScriptCatalog(scripts=scripts))
    assert blob is not None
    catalog = parse_catalog(blob.chunks[blob.reference.digest])
    assert catalog.scripts == scripts[: CHUNK_BYTES // 8020]
    assert "not listed" in catalog.problems[0]
