"""Calls methods of all services by name. The names are unique."""

from typing import Any

from google.protobuf import message_factory

from controller.auth.methods import API_MODULES

_METHODS = {
    method.name: (f"/{service.full_name}/{method.name}", method)
    for module in API_MODULES
    for service in module.DESCRIPTOR.services_by_name.values()
    for method in service.methods
    if method.name != "Connect"
}


class Stub:
    """A stub for all services of one channel."""

    def __init__(self, channel: Any) -> None:
        self._channel = channel

    def __getattr__(self, name: str) -> Any:
        if name not in _METHODS:
            raise AttributeError(name)
        path, method = _METHODS[name]
        kind = f"{'stream' if method.client_streaming else 'unary'}_{'stream' if method.server_streaming else 'unary'}"
        call = getattr(self._channel, kind)(
            path,
            request_serializer=message_factory.GetMessageClass(method.input_type).SerializeToString,
            response_deserializer=message_factory.GetMessageClass(method.output_type).FromString,
        )
        setattr(self, name, call)
        return call
