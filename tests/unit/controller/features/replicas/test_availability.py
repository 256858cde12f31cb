"""The fault tolerance of an external etcd is either correct or unknown."""

import pytest

from controller.eventlog.etcd.connection import EndpointHealth
from controller.features.replicas.availability import spare_external_voters
from souverix.etcdrpc.etcdrpc_pb2 import Member

DOWN, REJECTED = EndpointHealth(is_up=False), EndpointHealth(is_up=True)
ONE, TWO, THREE, FOUR = (EndpointHealth(is_up=True, member_id=n) for n in (1, 2, 3, 4))
MEMBERS = [Member(ID=n, clientURLs=[f"https://m{n}"], isLearner=n == 4) for n in (1, 2, 3, 4)]


@pytest.mark.parametrize(
    ("endpoints", "expected"),
    [
        pytest.param({"m1": ONE, "m2": TWO, "alias": THREE}, 1, id="healthy"),
        pytest.param({"m1": ONE, "m2": TWO, "m3": THREE, "m4": DOWN}, 1, id="dead learner"),
        pytest.param({"m1": ONE, "m2": TWO, "m3": DOWN, "m4": FOUR}, 0, id="dead voter"),
        pytest.param({"m1": ONE, "m2": TWO, "alias": DOWN}, None, id="dead alias"),
        pytest.param({"m1": ONE, "m2": TWO, "alias": TWO}, None, id="one member twice"),
        pytest.param({"m1": ONE, "m2": TWO, "m3": REJECTED}, None, id="rejected probe"),
        pytest.param({"balancer": ONE}, None, id="load balancer"),
    ],
)
def test_spare_voters_are_counted(endpoints: dict[str, EndpointHealth], expected: int | None) -> None:
    assert spare_external_voters(MEMBERS, endpoints) == expected


def test_a_proxy_that_hides_the_members_makes_the_result_unknown() -> None:
    assert spare_external_voters([], {"proxy": ONE}) is None
