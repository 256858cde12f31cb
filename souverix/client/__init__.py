"""The Python client for the Souverix controller API. See docs/use/api.md."""

from grpc import StatusCode

from souverix.client.blocking import Client, Command
from souverix.client.client import AsyncClient, AsyncCommand
from souverix.client.contexts import Context
from souverix.client.errors import ApiError, BadInput, ClientError, WaitedTooLong
from souverix.client.reasons import audit_reason

__all__ = [
    "ApiError",
    "AsyncClient",
    "AsyncCommand",
    "BadInput",
    "Client",
    "ClientError",
    "Command",
    "Context",
    "StatusCode",
    "WaitedTooLong",
    "audit_reason",
]
