"""Asks a controller every List RPC.

Requests and responses are encoded with the release's schema. Later RPCs and fields are therefore ignored.
"""

import time
from datetime import UTC, datetime
from typing import Any

from google.protobuf import descriptor_pb2, descriptor_pool, json_format, message_factory
from google.protobuf.descriptor import FileDescriptor, MethodDescriptor

from controller.auth.methods import API_MODULES
from souverix.internal.v1 import event_pb2
from tests.fleet.fleet import Controller
from tests.fleet.released_data.full.federation import Federation

#: A call's response as JSON, with all its pages joined, by the RPC's name and the request's parameters.
type Answers = dict[str, dict[str, Any]]

#: Time for a controller to build its indexes and run its checks.
_SETTLING_TIME_S = 45
_PAGE_SIZE = 200

#: For the RPCs that list the children of a resource: the parameter, and the RPC and field that supply its values.
_PARENTS = {
    "ListArtifactVulnerabilities": ("name", "ListArtifacts", "artifacts"),
    "ListDeliveries": ("name", "ListCommands", "commands"),
    "ListNodeVulnerabilities": ("node", "ListNodes", "nodes"),
    "ListOutages": ("name", "ListDomains", "domains"),
    "ListPolicyRevisions": ("name", "ListPolicies", "policies"),
    "ListScripts": ("name", "ListNodes", "nodes"),
}

#: Parameters that select resources which an RPC omits by default. Each set causes a further call.
_VARIANTS: dict[str, list[dict[str, Any]]] = {
    "ListDomains": [{"retired": True}],
    "ListNodes": [{"view": "NODE_VIEW_FULL"}],
    "ListRollouts": [{"include_shares": True}],
    "ListVulnerabilities": [{"include_suppressed": True}],
}


class Schema:
    """The protobuf schema of a release."""

    def __init__(self, serialized: bytes) -> None:
        self._pool = descriptor_pool.DescriptorPool()
        files = [
            self._pool.AddSerializedFile(file.SerializeToString())
            for file in descriptor_pb2.FileDescriptorSet.FromString(serialized).file
        ]
        services = [service for file in files for service in file.services_by_name.values()]
        self.list_methods = {m.name: m for service in services for m in service.methods if m.name.startswith("List")}
        event = self._pool.FindMessageTypeByName(event_pb2.Event.DESCRIPTOR.full_name)
        self.event_types = {field.name for field in event.oneofs_by_name["body"].fields}

    @staticmethod
    def serialize_current() -> bytes:
        """Returns the running build's API and event schema."""
        files: dict[str, descriptor_pb2.FileDescriptorProto] = {}

        def add(file: FileDescriptor) -> None:
            if file.name not in files:
                for dependency in file.dependencies:
                    add(dependency)
                files[file.name] = descriptor_pb2.FileDescriptorProto.FromString(file.serialized_pb)

        for module in (*API_MODULES, event_pb2):
            add(module.DESCRIPTOR)
        return descriptor_pb2.FileDescriptorSet(file=files.values()).SerializeToString()


def collect_answers(federation: Federation, host: str, schema: Schema) -> Answers:
    """Starts a controller of a loaded federation on its own, asks it every List RPC, and stops it.

    Event histories are listed up to the end of the recording, because each start adds events.
    """
    controller, answers = federation[host], {}
    # Periodic checks are aligned to the monotonic clock, so always start at the same phase.
    federation.wait(-time.monotonic() % 60)
    federation.reset_clock()
    end_time = datetime.now(UTC).replace(microsecond=0)
    controller.start()
    federation.wait(_SETTLING_TIME_S)
    for name in sorted(schema.list_methods, key=lambda name: name in _PARENTS):
        method = schema.list_methods[name]
        # The event log's own time filter searches by commit time, and skips events if a clock has been set back.
        common = {"page_size": _PAGE_SIZE} | ({} if name == "ListLogEvents" else {"end_time": end_time.isoformat()})
        for parameters in _list_parameters(name, answers):
            key = " ".join([name, *(f"{field}={value}" for field, value in parameters.items())])
            supported = {field: value for field, value in common.items() if field in method.input_type.fields_by_name}
            answers[key] = _fetch_pages(controller, method, parameters | supported)
    controller.stop()
    events = answers["ListLogEvents"]["events"]
    events[:] = [event for event in events if datetime.fromisoformat(event["receive_time"]) < end_time]
    return answers


def _list_parameters(rpc: str, answers: Answers) -> list[dict[str, Any]]:
    if rpc not in _PARENTS:
        return [{}, *_VARIANTS.get(rpc, [])]
    parameter, parent_rpc, field = _PARENTS[rpc]
    return [
        {parameter: parent["id" if parameter == "node" else "name"]} for parent in answers[parent_rpc].get(field, [])
    ]


def _fetch_pages(controller: Controller, method: MethodDescriptor, parameters: dict[str, Any]) -> dict[str, Any]:
    request_type, response_type = map(message_factory.GetMessageClass, (method.input_type, method.output_type))
    call = controller.channel().unary_unary(
        f"/{method.containing_service.full_name}/{method.name}",
        request_serializer=request_type.SerializeToString,
        response_deserializer=response_type.FromString,
    )
    request, answer = json_format.ParseDict(parameters, request_type()), {}
    while True:
        page = json_format.MessageToDict(call(request), preserving_proto_field_name=True)
        token = page.pop("next_page_token", "")
        answer |= {
            field: answer.get(field, []) + value if isinstance(value, list) else value for field, value in page.items()
        }
        if not token:
            return answer
        request.page_token = token
