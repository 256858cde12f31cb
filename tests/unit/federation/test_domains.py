from federation.events.aspects import EXISTENCE
from federation.events.identifiers import Key
from souverix.v1 import authority_pb2
from tests.support.fakes.memory_controller import ROOT, MemoryController, child_controller, root_controller


def test_new_domain_records_are_written_to_its_control_lane_in_dependency_order() -> None:
    root = root_controller()
    child = MemoryController("region-a-control", "region-a", root.root_signer)

    root.declare("region-a", ROOT, child)

    batch = root.commits[-1].batches[0]
    assert (batch.stream.domain, batch.stream.controller) == ("region-a", "global-control")
    stream = next(s for s in root.state.streams if s.domain == "region-a")
    aspects = [root.state.decoder.decode(stream, number, raw).aspect for number, raw in enumerate(batch.events, 1)]
    assert aspects == ["authority", "key_grant", "domain_spec", "existence"]


def test_first_record_has_term_one_and_derives_since_from_the_parent() -> None:
    root = root_controller()
    region = child_controller(root, "region-a-control", "region-a")
    region.declare("edge-a1", "region-a")

    record = region.state.authority.records["edge-a1"]

    assert (record.term, list(record.since)) == (1, [1, 1, 1])
    assert region.state.authority.get_term("edge-a1") == (1, 1, 1)
    assert (record.master_of_record, record.controller) == ("region-a-control", "")


def test_domain_declared_by_its_parent_takes_effect_at_child_and_ancestor() -> None:
    root = root_controller()
    region = child_controller(root, "region-a-control", "region-a")
    zone = child_controller(region, "edge-a1-control", "edge-a1")
    root.receive_from(region)

    for controller in (root, zone):
        winner = controller.state.winner(Key("edge-a1", "domains/edge-a1", EXISTENCE))
        assert winner is not None
        assert winner.body().exists
        assert controller.state.keys.has_key("edge-a1-control", zone.signer.key_id)
        assert not any(s.quarantine_reason for s in controller.state.streams.values())


def test_declared_autonomy_is_in_the_record() -> None:
    root = root_controller()
    autonomy = authority_pb2.Autonomy(can_modify_policies=True)

    zone = child_controller(root, "edge-c-control", "edge-c", autonomy=autonomy)

    assert zone.state.authority.records["edge-c"].autonomy == autonomy
