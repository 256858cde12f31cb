"""Setting and removing child domain limits and data restrictions."""

from souverix.cli.exit_codes import ExitCode
from souverix.v1 import domain_pb2
from souverix.v1.child_limit_pb2 import ChildLimit
from souverix.v1.data_policy_pb2 import DATA_KIND_BLOBS, DATA_KIND_PAYLOADS
from souverix.v1.receipt_pb2 import WriteReceipt
from tests.unit.cli.conftest import Serve
from tests.unit.cli.scripted import ScriptedController, ctl

RECEIPT = WriteReceipt(domain="a1", controller="a1-control", durable_at=["a1", "global"])


async def test_child_limits_and_data_restrictions_are_set_and_removed(
    serve: Serve, controller: ScriptedController
) -> None:
    changed = domain_pb2.UpdateDomainResponse(domain=domain_pb2.Domain(id="a"), receipt=RECEIPT)
    controller.on(domain_pb2.GetDomainRequest, domain_pb2.GetDomainResponse())
    controller.on(domain_pb2.UpdateDomainRequest, changed)
    address = await serve(controller)
    await ctl(
        "set", "domain", "a", "--child-limit", "a1 events=1000 bytes=2MiB", "--child-limit", "* blobs=1GB",
        "--restrict-data", "blobs", "--restrict-data", "payloads", "--server", address,
    )  # fmt: skip
    await ctl("set", "domain", "a", "--child-limit", "none", "--restrict-data", "none", "--server", address)
    declared, removed = controller.requests(domain_pb2.UpdateDomainRequest)
    assert list(declared.domain.spec.child_limits) == [
        ChildLimit(domain="a1", events_per_day=1000, event_bytes_per_day=2 * 1024**2),
        ChildLimit(blob_bytes_per_day=10**9),
    ]
    assert list(declared.domain.spec.restricted_data) == [DATA_KIND_BLOBS, DATA_KIND_PAYLOADS]
    assert removed.domain.spec == domain_pb2.DomainSpec()
    for request in (declared, removed):
        assert list(request.update_mask.paths) == ["spec.child_limits", "spec.restricted_data"]
    for wrong in ("a1", "a1 nodes=5", "a1 events=many"):
        rejection = await ctl("set", "domain", "a", "--child-limit", wrong, "--server", address)
        assert rejection.exit_code == ExitCode.USAGE
