"""Builds the request that runs a script, and follows an issued command."""

from collections.abc import AsyncGenerator, Iterable, Mapping
from contextlib import aclosing
from datetime import timedelta
from typing import Any, Protocol, TypedDict

from grpc import StatusCode

from souverix.client.command_results import CommandProgress, CommandResult
from souverix.client.errors import ApiError, BadInput, ResultsPending
from souverix.v1 import command_pb2

#: The values of a script's parameters, by name.
Parameters = Mapping[str, str | int | bool]


class ScriptOptions(TypedDict, total=False):
    """The keyword arguments of `run_script`. Select the targets with `nodes`, or with `domain`, `filter` or both."""

    #: The ID of the target node, or the IDs of several.
    nodes: str | Iterable[str]
    #: The ID of the domain whose nodes are the targets.
    domain: str
    #: Whether to include the subdomains of `domain`.
    include_subtree: bool
    #: A node filter, such as "tags:shop". Without `domain`, it covers the controller's subtree.
    filter: str
    #: Run during a freeze, outside maintenance windows and in quarantine. The script must be declared read-only.
    read_only: bool
    #: Never start the script a second time, even if its outcome is unknown.
    at_most_once: bool
    #: How long the script may wait to start. The default allows for scheduled connections and air gaps.
    ttl_s: float
    #: The reason to record in the audit log.
    reason: str
    #: The justification for overriding constraints and freezes in an emergency.
    override_constraints: str
    #: An idempotency key. Repeating a call with the same key returns the original command.
    request_id: str


def build_script_request(
    script: str, parameters: Parameters, options: ScriptOptions
) -> command_pb2.IssueCommandRequest:
    """Builds the request that runs a script. Raises `BadInput`, and `TypeError` for an unknown option."""
    if unknown := options.keys() - ScriptOptions.__optional_keys__:
        raise TypeError(f"run_script() got an unexpected keyword argument {min(unknown)!r}")
    run_script = command_pb2.RunScript(
        script=script,
        parameters={name: _format_parameter(name, value) for name, value in parameters.items()},
        read_only=options.get("read_only"),
    )
    request = command_pb2.IssueCommandRequest(
        targets=_build_targets(options),
        action=command_pb2.Action(run_script=run_script),
        semantics=command_pb2.DELIVERY_SEMANTICS_AT_MOST_ONCE
        if options.get("at_most_once")
        else command_pb2.DELIVERY_SEMANTICS_AT_LEAST_ONCE,
        reason=options.get("reason"),
        override_constraints=options.get("override_constraints"),
        request_id=options.get("request_id"),
    )
    if "ttl_s" in options:
        request.ttl.FromTimedelta(timedelta(seconds=options["ttl_s"]))
    return request


def _format_parameter(name: str, value: object) -> str:
    if isinstance(value, bool):
        return str(value).lower()
    if isinstance(value, str | int):
        return str(value)
    raise BadInput(f"parameter {name} must be a string, an integer or a boolean, not {type(value).__name__}")


def _build_targets(options: ScriptOptions) -> command_pb2.Targets:
    nodes = options.get("nodes") or ()
    targets = command_pb2.Targets(
        nodes=[node.removeprefix("nodes/") for node in ([nodes] if isinstance(nodes, str) else nodes)],
        domain=options.get("domain"),
        include_subtree=options.get("include_subtree"),
        filter=options.get("filter"),
    )
    # An empty selection would be indistinguishable from an absent one, and could widen the targets.
    for name, value in (("nodes", "".join(targets.nodes)), ("domain", targets.domain), ("filter", targets.filter)):
        if name in options and not value.strip():
            raise BadInput(f"`{name}` is empty", "pass a value, or omit the argument")
    if bool(targets.nodes) == bool(targets.domain or targets.filter):
        raise BadInput("select the targets either with `nodes`, or with `domain` or `filter`")
    return targets


class _Client(Protocol):
    """The methods of `AsyncClient` that a handle uses."""

    async def call(self, request: Any) -> Any: ...

    def watch(self, request: Any, limit_s: float | None) -> AsyncGenerator[Any]: ...


class AsyncCommand:
    """A handle to an issued command. It is valid while its client is open."""

    def __init__(self, client: _Client, state: command_pb2.Command) -> None:
        self._client = client
        #: The command as of its issue, or as of the last call to `refresh`, `cancel` or `wait`.
        self.state = state

    @property
    def name(self) -> str:
        """The command's name, "commands/ID". `get_command` returns a new handle for it, even in another process."""
        return self.state.name

    async def results(self, timeout_s: float | None = None) -> AsyncGenerator[CommandResult]:
        """Yields each node's final result once, as it arrives, and ends after the last one.

        The iterator continues across failovers. INDETERMINATE counts as final. Each call starts again with the results
        that have already arrived. The result of an air-gapped node arrives when its bundle is imported. Targets
        that you may not read, or that this controller does not know, are omitted; see `state.hidden_target_count`.

        Args:
            timeout_s: How long to wait for all results. By default, there is no limit.

        Raises:
            ResultsPending: If the timeout passes first. The command continues.
            ApiError: If no replica can serve the results.
        """
        progress = CommandProgress(self.state)
        request = command_pb2.WatchDeliveriesRequest(name=self.name)
        async with aclosing(self._client.watch(request, timeout_s)) as replies:
            async for reply in replies:
                if (delivery := progress.update(reply)) is not None:
                    yield CommandResult.from_delivery(delivery)
                if progress.is_over:
                    return
        raise ResultsPending(
            f"timed out waiting for {self.name}: no result from {progress.describe_remaining()}",
            "the command was not cancelled; read its results again later",
            sorted(progress.pending),
        )

    async def wait(self, timeout_s: float | None = None) -> command_pb2.Command:
        """Waits for all results, and returns the command with its counts. Raises the same errors as `results`."""
        async for _ in self.results(timeout_s):
            pass
        return await self.refresh()

    async def refresh(self) -> command_pb2.Command:
        """Fetches the command again, and returns the new `state`. Raises ApiError."""
        reply: command_pb2.GetCommandResponse = await self._client.call(command_pb2.GetCommandRequest(name=self.name))
        self.state = reply.command
        return self.state

    async def cancel(self, reason: str = "") -> bool:
        """Cancels the command on the nodes that have not finished. `results` reports what happened on each node.

        Returns False if the command had already finished. `reason` is recorded in the audit log. Raises ApiError.
        """
        request = command_pb2.CancelCommandRequest(name=self.name, reason=reason)
        try:
            self.state = (await self._client.call(request)).command
        except ApiError as error:
            if error.code is StatusCode.FAILED_PRECONDITION and (await self.refresh()).done:
                return False
            raise
        return True
