"""The Python client for the Souverix controller API. See docs/use/api.md."""

from grpc import StatusCode

from souverix.client.blocking import Client, Command
from souverix.client.client import AsyncClient, AsyncCommand
from souverix.client.contexts import Context
from souverix.client.errors import BadInput, ClientError, Refused, WaitedTooLong
from souverix.client.reasons import audit_reason

__all__ = [
    "AsyncClient",
    "AsyncCommand",
    "BadInput",
    "Client",
    "ClientError",
    "Command",
    "Context",
    "Refused",
    "StatusCode",
    "WaitedTooLong",
    "audit_reason",
]
