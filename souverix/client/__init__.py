"""The Python client for the Souverix controller API. See docs/use/api.md."""

from grpc import StatusCode

from souverix.client.blocking import Client, Command
from souverix.client.client import AsyncClient
from souverix.client.command_results import CommandResult
from souverix.client.commands import AsyncCommand
from souverix.client.contexts import Context
from souverix.client.errors import ApiError, BadInput, ClientError, ResultsPending, WaitedTooLong
from souverix.client.reasons import audit_reason

__all__ = [
    "ApiError",
    "AsyncClient",
    "AsyncCommand",
    "BadInput",
    "Client",
    "ClientError",
    "Command",
    "CommandResult",
    "Context",
    "ResultsPending",
    "StatusCode",
    "WaitedTooLong",
    "audit_reason",
]
