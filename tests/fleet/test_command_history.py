"""Finished commands must not slow down a controller's start or its reads."""

from collections.abc import Iterator

import pytest
from grpc import RpcError, StatusCode

from controller.readmodel.store.command_rows import StoredCommandRows
from federation.state.commands import CommandTable, Gap, ListedRow, RowKey
from federation.state.table import Aspects
from souverix.v1.command_pb2 import CancelCommandRequest, GetCommandRequest, ListCommandsRequest
from tests.fleet.fleet import Fleet
from tests.fleet.heap import measure_retained_bytes


def ping(fleet: Fleet, nodes: str) -> str:
    return str(fleet.root.ctl(f"command ping {nodes} -o json").json["command"]["id"])


def record_read_commands(patch: pytest.MonkeyPatch) -> set[str]:
    """Returns a set that collects the ID of each command whose values or deliveries are read."""
    get_aspects, command_ids = CommandTable.get_aspects, set[str]()

    def record(table: CommandTable, domain: str, subject: str) -> Aspects:
        command_ids.add(subject.split("/")[1])
        return get_aspects(table, domain, subject)

    patch.setattr(CommandTable, "get_aspects", record)
    return command_ids


def test_a_new_leader_reads_only_unfinished_commands(fleet: Fleet, monkeypatch: pytest.MonkeyPatch) -> None:
    root, node = fleet.root, fleet.add_node("edge")
    root.ctl("command ping edge --wait")
    fleet.advance(seconds=3)
    node.stop()
    unfinished = root.ctl("command ping edge -o json").json["command"]["name"]
    load, reads = StoredCommandRows.load, list[RowKey]()

    def record_read(rows: StoredCommandRows, key: RowKey) -> bytes | Gap:
        reads.append(key)
        return load(rows, key)

    monkeypatch.setattr(StoredCommandRows, "load", record_read)
    root.restart()
    node.start()
    fleet.advance(seconds=10)

    assert not root.attention("COMMAND_UNSUCCESSFUL")
    assert root.api.GetCommand(GetCommandRequest(name=unfinished)).command.deliveries.succeeded == 1
    assert reads
    assert [key for key in reads if unfinished not in key] == []


def test_a_page_reads_only_nearby_commands(fleet: Fleet, monkeypatch: pytest.MonkeyPatch) -> None:
    root = fleet.root
    fleet.add_node("n1")
    fleet.add_node("n2", fleet.add_controller("zone"))
    fleet.advance(seconds=3)
    newest_first = [ping(fleet, "n1 n2") for _ in range(10)][::-1]
    fleet.advance(seconds=3)
    root.restart()
    scan, names = StoredCommandRows.scan, list[str]()

    def record_scan(rows: StoredCommandRows, *arguments: str) -> Iterator[ListedRow]:
        for row in scan(rows, *arguments):
            names.append(row[0])
            yield row

    monkeypatch.setattr(StoredCommandRows, "scan", record_scan)
    request = ListCommandsRequest(page_size=1)
    for expected in newest_first:
        names.clear()
        reply = root.api.ListCommands(request)
        request.page_token = reply.next_page_token

        assert [command.id for command in reply.commands] == [expected]
        assert 0 < sum(command in " ".join(names) for command in newest_first) <= 4
    assert not request.page_token


def test_a_filtered_list_reads_only_its_answer(fleet: Fleet, monkeypatch: pytest.MonkeyPatch) -> None:
    root, zone = fleet.root, fleet.add_controller("zone")
    fleet.add_node("n1")
    fleet.add_node("n2", zone).stop()
    fleet.advance(seconds=3)
    shared = ping(fleet, "n1 n2")
    finished = [ping(fleet, "n1") for _ in range(4)]
    fleet.advance(seconds=3)
    root.restart()
    fleet.advance(seconds=30)
    read = record_read_commands(monkeypatch)

    for filters in ("--node n2", "--open", "--open --domain global --no-subtree", "--open --node n1"):
        assert root.ctl(f"get commands {filters} -o name").out.split() == [f"commands/{shared}"]
        assert read == {shared}
    failed = ListCommandsRequest(domain="global", states=["DELIVERY_STATE_FAILED"])
    assert not root.api.ListCommands(failed).commands
    assert read == {shared}

    fleet.partition(zone)
    fleet.advance(seconds=60)
    current = "--current get commands --domain global --no-subtree -o name"
    assert finished[-1] in root.ctl(f"{current} --limit 1").out
    assert "zone may be stale" in root.ctl(f"{current} --open", code=None).err
    assert not root.api.ListCommands(failed).commands
    with pytest.raises(RpcError) as rejection:
        root.api.ListCommands(failed, metadata=[("souverix-read", "current")])
    assert rejection.value.code() is StatusCode.UNAVAILABLE


def test_the_attention_queue_reads_only_recent_failures(fleet: Fleet, monkeypatch: pytest.MonkeyPatch) -> None:
    fleet.add_node("edge").stop()
    for _ in range(2):
        fleet.clock.block(seconds=26 * 3600)
        fleet.advance(seconds=10)
        latest = ping(fleet, "edge --ttl 2s")
        fleet.advance(seconds=10)
    read = record_read_commands(monkeypatch)

    fleet.root.restart()
    fleet.advance(seconds=5)

    assert len(fleet.root.attention("COMMAND_UNSUCCESSFUL")) == 1
    assert read == {latest}


def test_an_air_gap_reads_only_unconfirmed_commands(fleet: Fleet, monkeypatch: pytest.MonkeyPatch) -> None:
    root, site = fleet.root, fleet.add_air_gapped_controller("island", fleet.root)
    root.send_bundle(site)
    fleet.add_node("pump", site).stop()
    site.ctl("command ping pump")
    site.send_bundle(root)
    cancelled, *_ = [ping(fleet, "pump") for _ in range(3)]
    assert "3 changes waiting" in root.ctl("describe domain island").out
    root.send_bundle(site)
    site.send_bundle(root)
    root.api.CancelCommand(CancelCommandRequest(name=f"commands/{cancelled}"))
    issued = ping(fleet, "pump")
    read = record_read_commands(monkeypatch)

    assert "2 changes waiting" in root.ctl("describe domain island").out
    assert read == {cancelled, issued}


def test_an_air_gap_caches_only_the_totals_of_unconfirmed_commands(
    fleet: Fleet, monkeypatch: pytest.MonkeyPatch
) -> None:
    root, site = fleet.root, fleet.add_air_gapped_controller("island", fleet.root)
    root.send_bundle(site)
    fleet.add_node("pump", site).stop()
    site.send_bundle(root)
    sizes = []
    for count in (5, 10):
        for _ in range(5):
            ping(fleet, "pump")
        assert f"{count} changes waiting" in root.ctl("describe domain island").out
        retained = measure_retained_bytes()
        sizes.append(sum(retained[name] for name in retained if name.startswith("PendingChanges.")))
    read = record_read_commands(monkeypatch)

    assert "10 changes waiting" in root.ctl("describe domain island").out
    assert not read
    assert 0 < sizes[1] <= sizes[0]
