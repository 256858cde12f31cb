import pytest

from souverix.agent.v1.nodelink_pb2 import Fence
from souverix.node.link.fences import is_stale_fence


def fence(epoch: int, controller: str, incarnation: str, token: int) -> Fence:
    return Fence(placement_epoch=epoch, controller=controller, incarnation=incarnation, fencing_token=token)


MET = fence(2, "zone-a1", "3", 50)


@pytest.mark.parametrize(
    ("offered", "expected"),
    [
        (MET, False),
        (fence(2, "zone-a1", "3", 51), False),
        (fence(2, "zone-a1", "3", 49), True),
        (fence(2, "zone-a1", "4", 1), False),
        (fence(2, "zone-a1", "2", 99), True),
        (fence(2, "zone-b1", "9", 99), True),
        (fence(3, "zone-b1", "1", 1), False),
        (fence(1, "zone-b1", "9", 99), True),
        (fence(1, "zone-a1", "9", 99), False),
        (fence(1, "zone-a1", "3", 50), False),
        (fence(1, "zone-a1", "3", 49), True),
    ],
)
def test_fences_are_compared_by_placement_and_then_within_one_controller(offered: Fence, expected: bool) -> None:
    assert is_stale_fence(offered, MET) is expected
