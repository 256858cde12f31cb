"""Serves the script catalogues that nodes report as inventory blobs."""

from google.protobuf.message import DecodeError

from controller.auth.caller import Caller
from controller.content.blobs import BlobStore, BlobStoreError
from controller.content.owners import ContentClaim
from controller.fleet.twin.fields import parse_resource_id
from controller.fleet.twin.node import find_node
from controller.replica.replica import Replica
from controller.rpc.services import ServicePart
from federation.errors import NotFound
from federation.events.aspects import INVENTORY
from federation.events.invalid_values import remove_invalid
from federation.state.data_policy import BLOBS, restricting_domain
from souverix.scripts import (
    CATALOG_BLOB_NAME,
    MAX_CHOICES,
    MAX_PARAMETERS,
    MAX_PROBLEMS,
    MAX_SCRIPTS,
    MAX_TIMEOUT_S,
    PARAMETER_NAME,
    SCRIPT_NAME,
)
from souverix.v1 import command_pb2, script_pb2


class ScriptCatalogs(ServicePart):
    """Implements ListScripts."""

    def __init__(self, replica: Replica, blobs: BlobStore) -> None:
        super().__init__(replica)
        self._blobs = blobs

    async def list_scripts(
        self, request: command_pb2.ListScriptsRequest, caller: Caller
    ) -> command_pb2.ListScriptsResponse:
        """Returns a node's catalogue, or why it is unknown. Raises `NotFound`."""
        node = find_node(self._state, f"nodes/{parse_resource_id(request.name, 'nodes')}")
        if node is None:
            raise NotFound(f"{request.name} not found", subject=request.name)
        domain, reply = node.placement.domain, command_pb2.ListScriptsResponse()
        for reader_domain in (self._own_domain, caller.issued_by or self._own_domain):
            if restricted_by := restricting_domain(self._state, BLOBS, domain, reader_domain):
                reply.unknown_reason = f"a data policy restricts the catalogue to domain {restricted_by}"
                return reply
        inventory = INVENTORY.read(self._state, domain, node.subject)
        if inventory is None:
            reply.unknown_reason = "this controller has received no inventory of the node"
            return reply
        if inventory.HasField("observe_time"):
            reply.observe_time.CopyFrom(inventory.observe_time)
        digest = next((blob.digest for blob in inventory.blobs if blob.name == CATALOG_BLOB_NAME), None)
        try:
            content = b"" if digest is None else await self._blobs.get_owned(ContentClaim(domain, digest))
        except BlobStoreError, OSError:
            reply.unknown_reason = "the node's catalogue has not reached this controller yet"
        else:
            reply.catalog.CopyFrom(parse_catalog(content))
        return reply


def parse_catalog(content: bytes) -> script_pb2.ScriptCatalog:
    """Parses a catalogue, which a compromised node can forge. Invalid parts are omitted, and listed as problems."""
    try:
        reported = script_pb2.ScriptCatalog.FromString(content)
    except DecodeError:
        return script_pb2.ScriptCatalog(problems=["the node reported a malformed catalogue"])
    reported.DiscardUnknownFields()
    scripts = {script.name: script for script in reported.scripts[:MAX_SCRIPTS] if _is_valid(script)}
    catalog = script_pb2.ScriptCatalog(
        scripts=[scripts[name] for name in sorted(scripts)], problems=reported.problems[:MAX_PROBLEMS]
    )
    if omitted_count := len(reported.scripts) - len(scripts):
        catalog.problems.append(f"invalid, duplicate or excess scripts in the node's catalogue: {omitted_count}")
    remove_invalid(catalog)
    return catalog


def _is_valid(script: script_pb2.Script) -> bool:
    names = [parameter.name for parameter in script.parameters]
    return (
        SCRIPT_NAME.fullmatch(script.name) is not None
        and 0 <= script.timeout.seconds <= MAX_TIMEOUT_S
        and all(len(parameter.choices) <= MAX_CHOICES for parameter in script.parameters)
        and len(set(names)) == len(names) <= MAX_PARAMETERS
        and all(map(PARAMETER_NAME.fullmatch, names))
    )
