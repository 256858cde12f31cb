import pytest

from controller.pki.signing import Ed25519Signer
from federation.events.aspects import AUTHORITY, CERTIFICATE_AUTHORITY, POLICY, TIMESTAMP_CAP
from federation.events.codec import Write, stream_from_message
from federation.events.identifiers import Lane, Origin, StreamId
from federation.rules.acceptance import PENDING_REASONS, adopt_genesis, check_batch, check_event
from federation.rules.authority import AuthorityTable
from federation.rules.keys import KeyRing
from souverix.internal.v1 import event_pb2, records_pb2
from souverix.trust.keys import Ed25519Verifier
from souverix.v1 import authority_pb2, policy_pb2
from tests.support.fakes.memory_controller import (
    ROOT,
    MemoryController,
    child_controller,
    root_controller,
    sign_test_genesis,
)

#: For batches whose signature does not matter.
SIGNATURE = event_pb2.BatchSignature()


def pending_reason(reason: str) -> str:
    """Returns why a batch is pending. Later records may make it effective."""
    assert reason in PENDING_REASONS
    return reason


def quarantine_reason(reason: str) -> str:
    """Returns why a batch is quarantined."""
    assert reason not in PENDING_REASONS
    return reason


class Judge:
    """One controller's view of keys and authority, used to validate other controllers' batches."""

    def __init__(self, knows: MemoryController) -> None:
        self.decoder = knows.state.decoder
        self.keys = knows.state.keys
        self.table = knows.state.authority

    def batch(self, batch: event_pb2.EventBatch, *, verified: bool = False) -> str:
        stream = stream_from_message(batch.stream)
        first = self.decoder.decode(stream, batch.first_sequence, batch.events[0])
        return check_batch(stream, batch.signature, first, self.keys, self.table, verified=verified)

    def event(self, batch: event_pb2.EventBatch) -> str:
        stream = stream_from_message(batch.stream)
        write = self.decoder.decode(stream, batch.first_sequence, batch.events[0])
        assert write is not None
        return check_event(stream, write, batch.signature, self.keys, self.table)


@pytest.fixture
def root() -> MemoryController:
    return root_controller()


@pytest.fixture
def region(root: MemoryController) -> MemoryController:
    return child_controller(root, "region-a-control", "region-a")


def last_batch(controller: MemoryController) -> event_pb2.EventBatch:
    return controller.commits[-1].batches[-1]


# Genesis.


def test_genesis_signed_by_the_root_key_activates_the_root_controller(root: MemoryController) -> None:
    newcomer = MemoryController("newcomer", "anywhere", root.root_signer)
    assert Judge(newcomer).batch(root.commits[0].batches[0]) == ""
    assert newcomer.state.authority.get_path(ROOT) == (ROOT,)
    assert newcomer.state.keys.find_domain(root.name) == ROOT


def test_genesis_signed_by_another_root_key_stays_pending(root: MemoryController) -> None:
    stranger = MemoryController("stranger", "anywhere", Ed25519Signer.generate())
    assert Judge(stranger).batch(root.commits[0].batches[0]) == pending_reason("ROOT_UNKNOWN")
    assert stranger.state.authority.records == {}


@pytest.mark.parametrize("changed", [{"sequence": 2}, {"aspect": "authority"}])
def test_genesis_is_valid_only_as_the_first_event_of_its_stream(
    root: MemoryController, changed: dict[str, object]
) -> None:
    stream = StreamId(ROOT, root.identity.origin, Lane.CONTROL)
    write = root.state.decoder.decode(stream, 1, root.commits[0].batches[0].events[0])
    assert write is not None
    keys = KeyRing(Ed25519Verifier(), root.root_signer.public_key)
    assert not adopt_genesis(write._replace(**changed), stream, keys, AuthorityTable())


def test_genesis_in_another_stream_is_invalid(root: MemoryController) -> None:
    genesis = sign_test_genesis(root.root_signer, root.name, root.signer)
    event = event_pb2.Event(subject="domains/global", genesis=genesis)
    for stream in (
        StreamId("region-a", root.identity.origin, Lane.CONTROL),
        StreamId(ROOT, Origin("someone", "1"), Lane.CONTROL),
    ):
        write = root.state.decoder.decode(stream, 1, event.SerializeToString())
        keys = KeyRing(Ed25519Verifier(), root.root_signer.public_key)
        assert not adopt_genesis(write, stream, keys, AuthorityTable())


# Keys.


def test_batch_waits_until_its_key_is_known(root: MemoryController, region: MemoryController) -> None:
    region.write_policy("region-a", "v1")
    newcomer = MemoryController("newcomer", "anywhere", root.root_signer)
    assert Judge(newcomer).batch(last_batch(region)) == pending_reason("KEY_UNKNOWN")
    assert Judge(root).batch(last_batch(region)) == ""


def test_batch_with_a_forged_signature_is_quarantined(root: MemoryController, region: MemoryController) -> None:
    region.write_policy("region-a", "v1")
    forged = event_pb2.EventBatch()
    forged.CopyFrom(last_batch(region))
    forged.signature.value = bytes(64)
    assert Judge(root).batch(forged) == quarantine_reason("BATCH_SIGNATURE_INVALID")


def test_grant_with_a_mismatched_key_id_is_invalid(root: MemoryController) -> None:
    keys = KeyRing(Ed25519Verifier(), root.root_signer.public_key)
    key = Ed25519Signer.generate()
    keys.add_grant(records_pb2.KeyGrant(controller="c", domain="d", key_id="0" * 16, public_key=key.public_key))
    assert not keys.has_key("c", "0" * 16)
    assert keys.find_domain("c") is None


# Reach.


def test_batch_in_an_undeclared_domain_waits(root: MemoryController, region: MemoryController) -> None:
    region.write_policy("edge-a9", "v1")
    assert Judge(root).batch(last_batch(region)) == pending_reason("DOMAIN_UNKNOWN")


def test_declaration_within_the_writers_subtree_creates_the_domain(
    root: MemoryController, region: MemoryController
) -> None:
    region.declare("edge-a1", "region-a")
    assert Judge(root).batch(last_batch(region)) == ""


def test_declaration_outside_the_writers_subtree_creates_no_domain(
    root: MemoryController, region: MemoryController
) -> None:
    region.receive_from(root)
    region.declare("stolen", ROOT)
    assert Judge(root).batch(last_batch(region)) == pending_reason("DOMAIN_UNKNOWN")


@pytest.mark.parametrize("domain", [ROOT, "region-b"])
def test_writer_is_limited_to_its_own_subtree(root: MemoryController, region: MemoryController, domain: str) -> None:
    root.declare("region-b", ROOT)
    region.write_policy(domain, "v1")
    assert Judge(root).batch(last_batch(region)) == quarantine_reason("OUT_OF_SCOPE")


def test_grant_in_an_unrelated_domain_does_not_affect_a_controller(
    root: MemoryController, region: MemoryController
) -> None:
    """Another region grants two keys to an existing controller name: its own key, and that controller's key."""
    other = child_controller(root, "region-b-control", "region-b")
    namesake = MemoryController(region.name, "region-b", root.root_signer)
    for controller in (namesake, region):
        grant = records_pb2.KeyGrant(
            controller=region.name,
            domain="cell-b",
            key_id=controller.signer.key_id,
            public_key=controller.signer.public_key,
        )
        root.state.keys.add_grant(grant)
    other.declare("cell-b", "region-b")
    root.receive_from(other)

    region.write_policy("region-a", "v1")
    assert Judge(root).batch(last_batch(region)) == ""
    namesake.write_policy("region-a", "v1")
    assert Judge(root).batch(last_batch(namesake)) == quarantine_reason("OUT_OF_SCOPE")
    namesake.write_policy("cell-b", "v1")
    assert Judge(root).batch(last_batch(namesake)) == ""


# Claims in events.


def authority_batch(
    writer: MemoryController, domain: str, record: authority_pb2.AuthorityRecord
) -> event_pb2.EventBatch:
    writer.submit(lambda p: p.write(domain, f"domains/{domain}", AUTHORITY, record, principal="x"))
    return last_batch(writer)


def test_controller_cannot_grant_itself(root: MemoryController, region: MemoryController) -> None:
    record = region.state.authority.records["region-a"]
    batch = authority_batch(region, "region-a", record)
    assert Judge(root).event(batch) == quarantine_reason("SELF_GRANT")


def authorities_batch(writer: MemoryController, domain: str) -> event_pb2.EventBatch:
    record = records_pb2.CertificateAuthority(domain=domain)
    writer.submit(lambda p: p.write(domain, f"domains/{domain}", CERTIFICATE_AUTHORITY, record, principal="x"))
    return last_batch(writer)


def test_only_the_root_can_declare_its_own_ca(root: MemoryController, region: MemoryController) -> None:
    assert Judge(root).event(authorities_batch(root, ROOT)) == ""
    assert Judge(root).event(authorities_batch(root, "region-a")) == ""
    self_made = authorities_batch(region, "region-a")
    assert Judge(root).event(self_made) == quarantine_reason("SELF_GRANT")


def test_grant_in_another_domains_stream_is_quarantined(root: MemoryController, region: MemoryController) -> None:
    region.declare("edge-a1", "region-a")
    region.declare("edge-a2", "region-a")
    root.receive_from(region)
    batch = authority_batch(region, "edge-a1", region.state.authority.records["edge-a2"])
    assert Judge(root).event(batch) == quarantine_reason("WRONG_DOMAIN")


def test_domain_keeps_its_parent(root: MemoryController, region: MemoryController) -> None:
    region.declare("edge-a1", "region-a")
    root.receive_from(region)
    moved = authority_pb2.AuthorityRecord()
    moved.CopyFrom(region.state.authority.records["edge-a1"])
    moved.parent = ROOT
    batch = authority_batch(region, "edge-a1", moved)
    assert Judge(root).event(batch) == quarantine_reason("PARENT_CHANGED")


def policy_with_term(term: tuple[int, ...]) -> tuple[StreamId, Write]:
    stream = StreamId("region-a", Origin("region-a-control", "1"), Lane.CONTROL)
    body = policy_pb2.PolicySpec()
    return stream, Write(
        stream.origin,
        1,
        1,
        "policies/p1",
        POLICY,
        (),
        term,
        "",
        "",
        False,
        (),
        event_pb2.Event(policy=body).SerializeToString(),
    )


@pytest.mark.parametrize("term", [(), (1,), (1, 1)])
def test_event_under_a_known_term_is_accepted(
    root: MemoryController, region: MemoryController, term: tuple[int, ...]
) -> None:
    stream, write = policy_with_term(term)
    assert check_event(stream, write, SIGNATURE, root.state.keys, root.state.authority) == ""


def test_event_under_a_term_whose_record_lost_a_conflict_is_accepted(
    root: MemoryController, region: MemoryController
) -> None:
    """The writer knew the losing record, but not yet the winning one."""
    stream, write = policy_with_term((1, 2))
    lost = authority_pb2.AuthorityRecord()
    lost.CopyFrom(root.state.authority.records["region-a"])
    lost.term = 2
    root.state.authority.observe_term(lost)
    assert root.state.authority.get_term("region-a") == (1, 1)
    assert check_event(stream, write, SIGNATURE, root.state.keys, root.state.authority) == ""


@pytest.mark.parametrize("term", [(1, 2), (2, 1), (1, 1, 1)])
def test_ordinary_write_under_an_unknown_term_is_accepted_and_ranks_lowest(
    root: MemoryController, region: MemoryController, term: tuple[int, ...]
) -> None:
    stream, write = policy_with_term(term)
    verdict = check_event(stream, write, SIGNATURE, root.state.keys, root.state.authority)
    assert verdict == ""
    assert root.state.authority.rank_term("region-a", write) == ()


# Timestamp caps.


def timestamp_cap_batch(writer: MemoryController, domain: str, **fields: object) -> event_pb2.EventBatch:
    record = records_pb2.TimestampCap(
        controller="edge-a1-control",
        incarnation="1",
        lane=int(Lane.STATE),
        first_sequence=1,
        last_sequence=1,
        received_hlc=1,
    )
    for name, value in fields.items():
        setattr(record, name, value)
    writer.submit(lambda p: p.write(domain, "timestamp-caps/x", TIMESTAMP_CAP, record, principal="x"))
    return last_batch(writer)


def test_only_the_origin_or_an_upstream_controller_can_cap_timestamps(
    root: MemoryController, region: MemoryController
) -> None:
    zone = child_controller(region, "edge-a1-control", "edge-a1")
    root.receive_from(region)
    assert Judge(root).event(timestamp_cap_batch(region, "edge-a1")) == ""
    assert Judge(root).event(timestamp_cap_batch(zone, "edge-a1", controller=zone.name)) == ""
    batch = timestamp_cap_batch(zone, "edge-a1", controller=region.name)
    assert Judge(root).event(batch) == quarantine_reason("NOT_ABOVE_ORIGIN")


def test_timestamp_cap_for_an_unknown_origin_waits(root: MemoryController, region: MemoryController) -> None:
    batch = timestamp_cap_batch(region, "region-a")
    assert Judge(root).event(batch) == pending_reason("KEY_UNKNOWN")


@pytest.mark.parametrize("lane", [0, 99])
def test_timestamp_cap_without_a_valid_lane_is_harmless(
    root: MemoryController, region: MemoryController, lane: int
) -> None:
    zone = child_controller(region, "edge-a1-control", "edge-a1")
    assert zone.state.authority.get_path("edge-a1") is not None
    root.receive_from(region)
    record = records_pb2.TimestampCap(controller=zone.name, incarnation="1", lane=lane)
    body = event_pb2.Event(subject="timestamp-caps/x", timestamp_cap=record)
    stream = StreamId("edge-a1", region.identity.origin, Lane.CONTROL)
    write = root.state.decoder.decode(stream, 9, body.SerializeToString())
    assert write is not None
    verdict = check_event(stream, write, SIGNATURE, root.state.keys, root.state.authority)
    assert verdict == quarantine_reason("LANE_UNKNOWN")
