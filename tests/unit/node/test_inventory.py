from souverix.fleetsim.host import SyntheticHost
from souverix.node.host.inventory import change_digest, collect_inventory, evaluate_health
from souverix.v1 import node_pb2, observation_pb2
from tests.unit.node.agent_fixtures import NOW_US

GIB = 1024**3


def inventory(available_bytes: int = 50 * GIB) -> observation_pb2.Inventory:
    return observation_pb2.Inventory(
        hostname="h",
        filesystems=[
            observation_pb2.Filesystem(mount_point="/data", capacity_bytes=100 * GIB, available_bytes=available_bytes)
        ],
    )


def test_observation_includes_its_packages_and_timestamp() -> None:
    observed = collect_inventory(SyntheticHost("edge-7", 1), NOW_US)
    assert [value.name for value in observed.inventory.blobs] == ["packages", "sbom"]
    assert list(observed.chunks) == [value.digest for value in observed.inventory.blobs]
    assert observed.inventory.observe_time.ToMicroseconds() == NOW_US
    assert observed.package_count > 0


def test_time_and_small_free_space_fluctuations_are_not_changes() -> None:
    later = inventory(52 * GIB)
    later.observe_time.FromMicroseconds(NOW_US)
    assert change_digest(later) == change_digest(inventory())


def test_real_differences_are_changes() -> None:
    renamed = inventory()
    renamed.hostname = "other"
    digests = {change_digest(variant) for variant in (inventory(), inventory(44 * GIB), renamed)}
    assert len(digests) == 3


def test_nearly_full_file_system_degrades_health_with_a_reason() -> None:
    assert evaluate_health(inventory()) == (node_pb2.RUNTIME_HEALTH_OK, "")
    assert evaluate_health(inventory(4 * GIB)) == (node_pb2.RUNTIME_HEALTH_DEGRADED, "file system nearly full: /data")
