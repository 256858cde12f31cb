"""Table, JSON and YAML output, and escaping of terminal control sequences."""

import json
import time
from datetime import UTC, datetime, timedelta

import pytest
import yaml
from google.protobuf.timestamp_pb2 import Timestamp

from souverix.cli.exit_codes import ExitCode
from souverix.cli.global_options import Format
from souverix.cli.output.describe import describe
from souverix.cli.output.output import Cell, Output, as_document, styled
from souverix.formatting import format_count
from souverix.v1 import audit_pb2, domain_pb2, node_pb2, reconnect_pb2
from tests.unit.cli.listed_nodes import address as address
from tests.unit.cli.listed_nodes import node
from tests.unit.cli.scripted import ctl


async def test_table_shows_ages_flags_and_freshness(address: str) -> None:
    result = await ctl("get", "nodes", "--server", address)
    assert result.exit_code == ExitCode.OK
    header, first, second, _ = result.out.splitlines()
    assert header.split()[:3] == ["ID", "DOMAIN", "MODE"]
    assert "LIVE" in first
    assert "17h" in first
    assert "unconfirmed conflict: desired_state" in second
    assert "as of 3m ago" in result.err


async def test_piped_output_has_no_colours_and_no_trailing_spaces(address: str) -> None:
    result = await ctl("get", "nodes", "--server", address)
    assert "\x1b" not in result.out + result.err
    assert all(line == line.rstrip() for line in result.out.splitlines())


async def test_json_output_uses_the_protobuf_json_mapping(address: str) -> None:
    result = await ctl("get", "nodes", "--server", address, "-o", "json")
    reply = json.loads(result.out)
    assert set(reply) == {"nodes", "asOfTime"}
    assert reply["nodes"][1]["conflictedAspects"] == ["desired_state"]
    assert reply["nodes"][0]["connectivity"]["link"]["mode"] == "CONNECTIVITY_MODE_LIVE"
    assert reply["nodes"][2]["id"] == "n\x1b[31m\x9b3"


async def test_yaml_and_json_contain_the_same_data(address: str) -> None:
    as_json = await ctl("-o", "json", "get", "nodes", "--server", address)
    as_yaml = await ctl("-o", "yaml", "get", "nodes", "--server", address)
    assert yaml.safe_load(as_yaml.out) == json.loads(as_json.out)


@pytest.mark.parametrize("format", ["table", "json", "yaml"])
async def test_fleet_data_cannot_inject_terminal_control_sequences(address: str, format: str) -> None:
    result = await ctl("get", "nodes", "--server", address, "-o", format)
    assert "n\\x1b[31m" in result.out or "n\\u001b[31m" in result.out or "n\\e[31m" in result.out
    assert not {"\x1b", "\x9b"} & set(result.out)


async def test_forced_colours_do_not_reach_a_pipe(address: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("FORCE_COLOR", "1")
    result = await ctl("get", "nodes", "--server", address)
    assert "\x1b" not in result.out


def test_describe_shows_age_exact_time_and_short_enum_names() -> None:
    as_of = datetime.now(UTC).replace(microsecond=0) - timedelta(hours=17, minutes=1)
    twin = node("n1", as_of_time=Timestamp(seconds=int(as_of.timestamp())))
    twin.spec.labels["rack"] = "7"
    twin.spec.tags.extend(["lab", "edge"])
    twin.authority.term.extend([1, 3])
    twin.desired_state.components["app"].configuration.update({"stir": {"mode": "enforce", "levels": [3, 0.5]}})
    lines = list(describe(twin))
    assert f"as of time: 17h ago ({as_of:%Y-%m-%dT%H:%M:%SZ})" in lines
    assert "    mode: LIVE" in lines
    assert "  tags: lab, edge" in lines
    assert "    rack: 7" in lines
    assert "  term: 1.3" in lines
    assert "          mode: enforce" in lines
    assert "          - 3" in lines
    assert "          - 0.5" in lines


def test_large_table_prints_quickly(capsys: pytest.CaptureFixture[str]) -> None:
    rows: list[list[Cell]] = [[f"n{number}", styled("LIVE", "green"), "\u6771\u4eac"] for number in range(10_000)]
    began_s = time.process_time()
    Output(Format.TABLE).table(("ID", "MODE", "ZONE"), rows, "")
    assert time.process_time() - began_s < 2.0
    lines = capsys.readouterr().out.splitlines()
    assert lines[:2] == ["ID     MODE  ZONE", "n0     LIVE  \u6771\u4eac"]
    assert len(lines) == 10_001


def test_describe_omits_empty_fields() -> None:
    twin = node_pb2.Node(id="n1")
    twin.connectivity.link.SetInParent()
    twin.desired_state.components["app"].configuration.SetInParent()
    assert list(describe(twin)) == [
        "id: n1",
        "desired state:",
        "  components:",
        "    app:",
        "      configuration:",
        "        {}",
    ]


def test_nouns_are_pluralized_by_count() -> None:
    assert [format_count(number, "node") for number in (0, 1, 2)] == ["0 nodes", "1 node", "2 nodes"]
    assert format_count(2, "more batch") == "2 more batches"


def test_describe_shows_the_remainder_of_a_rejected_backlog() -> None:
    twin = node("n1")
    twin.reconnect_incident.CopyFrom(
        reconnect_pb2.ReconnectIncident(
            kind=reconnect_pb2.INCIDENT_KIND_BACKLOG_REJECTED,
            reason="CHAIN_BROKEN",
            relay="relay-1",
            backlog=reconnect_pb2.BacklogEvidence(
                agent_instance_id="r1", chunk=3, chunk_digest=b"\xaa" * 32, chain_claimed=b"\xbb" * 32
            ),
        )
    )
    lines = [line.strip() for line in describe(twin)]
    for line in (
        "kind: BACKLOG_REJECTED",
        "reason: CHAIN_BROKEN",
        "relay: relay-1",
        "agent instance id: r1",
        "chunk: 3",
        f"chunk digest: {'aa' * 32}",
        f"chain claimed: {'bb' * 32}",
    ):
        assert line in lines


def test_unknown_enum_value_is_shown_as_a_number() -> None:
    scope = domain_pb2.DomainSpec()
    scope.MergeFromString(bytes([3 << 3, 99]))
    assert list(describe(scope)) == ["kind: 99"]


def test_documents_list_map_fields_in_key_order() -> None:
    keys = [f"event.{index:02}" for index in range(20)]
    reply = audit_pb2.ListAuditEntriesResponse()
    entry = reply.entries.add()
    entry.time.FromSeconds(1)
    entry.record.details.update(dict.fromkeys(reversed(keys), "voided"))

    assert list(as_document(reply)["entries"][0]["record"]["details"]) == keys
