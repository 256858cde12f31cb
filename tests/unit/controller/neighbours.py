"""Two zones below one region, with roles: real controllers, logs and sync sessions in one process.

    global ── region ─┬─ zone-a     hostile
                      └─ zone-b ─┬─ staging
                                 └─ a domain whose name is secret

Everything that belongs to zone B contains `MARK`. Callers state their names, so no certificate limits them to their
zone: only their roles do.
"""

import contextlib
import dataclasses
import itertools
import json
from collections.abc import AsyncIterator, Iterable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import grpc
from google.protobuf import json_format, message_factory
from google.protobuf.message import Message

from controller.auth.methods import API_MODULES
from controller.config.sections import AccessSection
from controller.content.blobs import BlobStore
from controller.content.owners import ContentClaim
from controller.replica.journal import RebuildRequired
from controller.scheduling.steady_clock import wall_clock_ms
from federation.events.aspects import ACTUAL_STATE, INVENTORY, ROLE_BINDING
from federation.events.identifiers import Key
from souverix.protojson import parse_message
from souverix.trust.documents import sha256_digest
from souverix.v1 import access_pb2, node_pb2, observation_pb2, options_pb2
from tests.support.builders.components import running_app
from tests.support.fakes.memory_channel import MemoryLink
from tests.unit.controller.linked_federation import ControllerTree, run_controller_tree
from tools.lab.waiting import DEADLINE_S, until

MARK = "property-of-b"
SECRET_DOMAIN = f"{MARK}-site"

#: In a policy of global that applies to no node of zone A.
MARK_OF_GLOBAL = "property-of-global"

#: Nodes of zone B, with their domains.
NODES_OF_B = {"b1": "zone-b", "b2": SECRET_DOMAIN, "gw-1": "staging"}

BLOB = f"a log, {MARK}".encode()
PAYLOAD = f"a program, {MARK}".encode()
SBOM = json.dumps(
    {
        "bomFormat": "CycloneDX",
        "specVersion": "1.5",
        "components": [{"type": "library", "name": MARK, "purl": "pkg:pypi/requests@2.0"}],
    }
).encode()

#: The users of zone A, each named after their role.
ROLES = {
    "viewer": options_pb2.ROLE_VIEWER,
    "operator": options_pb2.ROLE_OPERATOR,
    "admin": options_pb2.ROLE_DOMAIN_ADMIN,
}

#: The version to which global pins the nodes with the tag "pinned".
PINNED_VERSION = "1-pinned"

#: The methods that users may call, by name.
METHODS = {
    method.name: method
    for module in API_MODULES
    for service in module.DESCRIPTOR.services_by_name.values()
    for method in service.methods
    if service.full_name.startswith("souverix.v1.")
}

#: How long to read a stream that never closes, in seconds.
STREAM_S = 0.03


def request_for(method: str, fields: dict[str, Any]) -> Any:
    """Returns a request with fields in their JSON form."""
    return parse_message(fields, message_factory.GetMessageClass(METHODS[method].input_type)())


@dataclass
class CallOutcome:
    """Everything that a call reveals to its caller."""

    replies: list[Any] = field(default_factory=list)
    #: The status and its details. Empty: the call succeeded.
    rejection: str = ""

    @property
    def text(self) -> str:
        return f"{self.rejection} {[reply.SerializeToString() for reply in self.replies]}"


class Neighbours:
    """The running federation."""

    def __init__(self, tree: ControllerTree, link: MemoryLink) -> None:
        self.tree = tree
        self._link = link
        self._numbers = itertools.count()
        self.is_cut = False

    async def call(self, who: str, at: str, method: str, request: Message) -> CallOutcome:
        """Calls the controller of a domain as a user."""
        kind, answer = METHODS[method], CallOutcome()
        is_endless = method.startswith(("Watch", "Sync"))
        call = getattr(self.tree[at].stub, method)(
            iter([request]) if kind.client_streaming else request,
            timeout=STREAM_S if is_endless else DEADLINE_S,
            metadata=(("souverix-principal", f"user:{who}"),),
        )
        try:
            async for reply in call:
                answer.replies.append(reply)
        except grpc.aio.AioRpcError as error:
            answer.rejection = f"{error.code().name}: {error.details()} {error.trailing_metadata()}"
        return answer

    async def as_root(self, at: str, method: str, **fields: Any) -> Any:
        """Calls a method as the fleet-admin, asserts success, and returns the first reply."""
        answer = await self.call("root", at, method, request_for(method, fields))
        assert not answer.rejection, f"{method} of the fleet-admin at {at}: {answer.rejection}"
        return answer.replies[0]

    async def restart_for_replay(self) -> None:
        """Restarts zone A once it has stopped to replay its log, as the controller's main loop does."""
        zone = self.tree["zone-a"]
        await until(zone.host.failure.done, "the stop of zone A")
        rebuild = zone.host.failure.result()
        assert isinstance(rebuild, RebuildRequired)
        await zone.stop()
        await zone.start(rebuild.known_invalidations)

    async def cut(self) -> None:
        """Partitions zone A from the region."""
        self._link.cut()
        self.is_cut = True
        zone, region = self.tree["zone-a"].links, self.tree["region"].links
        await until(
            lambda: not zone.get_active_sessions() and "zone-a-control" not in region.get_active_sessions(), "a cut"
        )

    async def heal(self) -> None:
        """Reconnects zone A to the region."""
        self._link.heal()
        self.is_cut = False
        zone = self.tree["zone-a"]

        def is_linked() -> bool:
            zone.links.dial_now()
            return zone.session_up()

        await until(is_linked, "the session of zone A")

    async def sync(self) -> None:
        """Waits until a new write has crossed each connected link in both directions."""
        zones = ["zone-b"] if self.is_cut else ["zone-a", "zone-b"]
        for _ in range(2):  # Receiving events can cause more writes, such as conflict records.
            probe = f"probe-{next(self._numbers)}"
            for domain in ("global", *zones):
                fields = {"domain": domain, "policy_id": probe, "spec": {"tags": ["no-node"]}}
                await self.as_root(domain, "CreatePolicy", **fields)
            ways = [way for zone in zones for way in ((zone, "global"), ("global", zone))]
            await until(
                lambda probe=probe, ways=ways: all(self.tree[to].has_policy(of, probe) for of, to in ways),
                f"a write over each link: {ways}",
            )

    async def view_of_b(self) -> dict[str, Any]:
        """Returns what the fleet-admin sees of zone B, at each controller that knows the zone."""
        view: dict[str, Any] = {}
        for at in ("global", "region", "zone-b"):
            for node in NODES_OF_B:
                twin = (await self.as_root(at, "GetNode", name=f"nodes/{node}")).node
                view[f"{node} at {at}"] = (
                    twin.domain,
                    twin.spec,
                    twin.effective_desired_state.desired_state,
                    twin.lifecycle.phase,
                    twin.actual_state,
                    list(twin.drift_waivers),
                )
            for kind in ("Nodes", "Domains", "Policies", "Artifacts", "RoleBindings", "Jobs"):
                fields = {"domain": "zone-b", "include_subtree": True, "page_size": 1000}
                if kind == "Nodes":
                    fields["view"] = "NODE_VIEW_FULL"
                reply = await self.as_root(at, f"List{kind}", **fields)
                listed = getattr(reply, reply.DESCRIPTOR.fields_by_number[1].name)
                view[f"{kind} at {at}"] = {
                    policy.name: policy.spec for policy in listed if "/probe-" not in policy.name
                }
            revisions = await self.as_root(at, "ListPolicyRevisions", name="domains/zone-b/policies/one")
            view[f"revisions at {at}"] = list(revisions.revisions)
            commands = (await self.as_root(at, "ListCommands", domain="zone-b")).commands
            view[f"commands at {at}"] = {command.name: command.etag for command in commands}
        for at in ("region", "zone-b"):
            for kind, content in (("Payload", PAYLOAD), ("Blob", BLOB), ("Blob", SBOM)):
                request = request_for(f"Download{kind}", {"digest": sha256_digest(content)})
                answer = await self.call("root", at, f"Download{kind}", request)
                assert b"".join(reply.data for reply in answer.replies) == content, answer.rejection
        return view

    async def write(self, at: str, key: Key, body: Message) -> None:
        """Commits one event, as a node's report or a write under autonomy does."""
        await self.tree[at].replica.journal().submit(lambda proposal: proposal.write(*key, body, principal="user:root"))

    async def _report(self, at: str, domain: str, node: str, versions: Iterable[str]) -> None:
        for version in versions:
            reported = node_pb2.ActualState(components=running_app(version))
            await self.write(at, Key(domain, f"nodes/{node}", ACTUAL_STATE), reported)

    async def fill_zone_b(self) -> None:
        marked = {"components": {"app": {"configuration": {"password": MARK}}}}
        for domain in ("staging", SECRET_DOMAIN):
            spec = {"parent": "zone-b", "display_name": MARK}
            await self.as_root("zone-b", "CreateDomain", domain_id=domain, spec=spec)
        for node, domain in NODES_OF_B.items():
            fields = {"spec": {"display_name": MARK}, "desired_state": marked}
            await self.as_root("zone-b", "CreateNode", domain=domain, node_id=node, **fields)
            await self._report("zone-b", domain, node, (f"{MARK}-{n}" for n in range(4)))
        digest = sha256_digest(BLOB)
        blobs = BlobStore(self.tree["zone-b"].config.blob_directory)
        await blobs.put(digest, BLOB)
        await blobs.owners.reported.add([ContentClaim("zone-b", digest)])
        chunk: dict[str, Any] = {"digest": digest, "size_bytes": len(BLOB)}
        blob = observation_pb2.BlobRef(name="logs", chunks=[chunk], **chunk)
        inventory = observation_pb2.Inventory(hostname=MARK, blobs=[blob])
        await self.write("zone-b", Key("zone-b", "nodes/b1", INVENTORY), inventory)

        digest = sha256_digest(PAYLOAD)
        upload = request_for("UploadPayload", {"digest": digest, "size_bytes": len(PAYLOAD)})
        upload.data, upload.domain = PAYLOAD, "zone-b"
        for at in ("region", "zone-b"):
            assert not (await self.call("root", at, "UploadPayload", upload)).rejection
            document = request_for("UploadSbom", {"domain": "zone-b"})
            document.data = SBOM
            (uploaded,) = (await self.call("root", at, "UploadSbom", document)).replies
        artifact = {"kind": 1, "component": MARK, "version": "2", "digest": digest}
        artifact["sbom"] = json_format.MessageToDict(uploaded.sbom)
        resources = {
            ("CreateArtifact", "artifact_id"): artifact,
            ("CreatePolicy", "policy_id"): {**marked, "strategy": {"needs_approval": True}},
            ("CreateRoleBinding", "binding_id"): {"role": 2, "members": [f"user:{MARK}"]},
            ("CreateJob", "job_id"): {
                "action": {"ping": {}},
                "labels": {"note": MARK},
                "strategy": {"needs_approval": True},
            },
        }
        for (method, id_field), declared in resources.items():
            await self.as_root("zone-b", method, domain="zone-b", spec=declared, **{id_field: "one"})
        command = {"targets": {"nodes": ["b2"]}, "action": {"ping": {}}, "reason": MARK}
        await self.as_root("zone-b", "IssueCommand", **command)

    async def fill_zone_a(self) -> None:
        for who, role in ROLES.items():
            fields = {"binding_id": who, "spec": {"role": role, "members": [f"user:{who}"]}}
            await self.as_root("zone-a", "CreateRoleBinding", domain="zone-a", **fields)
        await self.as_root("zone-a", "CreateDomain", domain_id="site", spec={"parent": "zone-a"})
        for node, tags in (("a1", []), ("a2", []), ("pinned", ["pinned"])):
            await self.as_root("zone-a", "CreateNode", node_id=node, spec={"tags": tags})
            await self._report("zone-a", "zone-a", node, "0123")
        policies = {
            "pin": {
                "tags": ["pinned"],
                "enforced": True,
                "components": {"app": {"target_version": PINNED_VERSION, "configuration": {"tls": "on"}}},
            },
            "core": {"tags": ["core"], "components": {"app": {"configuration": {"password": MARK_OF_GLOBAL}}}},
        }
        for name, spec in policies.items():
            await self.as_root("global", "CreatePolicy", domain="global", policy_id=name, spec=spec)
        # The operator was a viewer. During a partition, the region made it an admin, and the zone an operator.
        key = Key("zone-a", "bindings/operator", ROLE_BINDING)
        await self.write("zone-a", key, access_pb2.RoleBindingSpec(role=ROLES["viewer"], members=["user:operator"]))
        await self.sync()
        await self.cut()
        for at, role in (("region", options_pb2.ROLE_DOMAIN_ADMIN), ("zone-a", ROLES["operator"])):
            await self.write(at, key, access_pb2.RoleBindingSpec(role=role, members=["user:operator"]))
            written_ms = wall_clock_ms()
            await until(lambda ms=written_ms: wall_clock_ms() > ms, "a later timestamp")
        await self.heal()
        top = self.tree["global"].replica
        await until(lambda: top.state.conflicts.recorded, "the record of the conflict")


@contextlib.asynccontextmanager
async def run_neighbours(directory: Path) -> AsyncIterator[Neighbours]:
    """Runs the federation for the duration of the block."""
    async with run_controller_tree(directory) as tree:
        tree.add("global")
        link = MemoryLink(tree.add("region", "global").address)
        tree.add("zone-a", "region", dial=link.address)
        tree.add("zone-b", "region")
        for member in tree.places.values():
            access = AccessSection(mode="enforce", admins=("user:root",))
            # Losing a lease on a busy machine would close other controllers' sessions.
            log = dataclasses.replace(member.config.log, lease_ttl_s=DEADLINE_S)
            member.config = dataclasses.replace(member.config, access=access, log=log)
        await tree.start()
        neighbours = Neighbours(tree, link)
        await neighbours.fill_zone_b()
        await neighbours.fill_zone_a()
        await neighbours.sync()
        try:
            yield neighbours
        finally:
            link.cut()
