"""Shell completion for resource names. Lookups use a short timeout and fail silently."""

import threading
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from importlib import import_module
from typing import Any

import click

# Imported lazily: needed only for completion.
lazy from click.shell_completion import CompletionItem

from souverix.cli.connection import client_context
from souverix.cli.global_options import get_global_settings
from souverix.client import Client, ClientError

#: Total timeout for a name lookup, across all controller addresses.
MAX_WAIT_S = 2.0
#: Maximum number of names to fetch: one page. For nodes, the controller filters by the typed prefix.
MAX_NAMES = 1000

#: The protobuf module and List request type for each collection.
LIST_REQUESTS = {
    "artifacts": ("artifact_pb2", "ListArtifactsRequest"),
    "attention": ("attention_pb2", "ListAttentionItemsRequest"),
    "bindings": ("access_pb2", "ListRoleBindingsRequest"),
    "commands": ("command_pb2", "ListCommandsRequest"),
    "conflicts": ("conflict_pb2", "ListConflictsRequest"),
    "domains": ("domain_pb2", "ListDomainsRequest"),
    "endorsement-keys": ("endorsement_pb2", "ListEndorsementKeysRequest"),
    "enrollments": ("enrollment_pb2", "ListEnrollmentsRequest"),
    "exemptions": ("vex_pb2", "ListExemptionsRequest"),
    "join-tokens": ("enrollment_pb2", "ListJoinTokensRequest"),
    "nodes": ("node_pb2", "ListNodesRequest"),
    "policies": ("policy_pb2", "ListPoliciesRequest"),
    "relationships": ("graph_pb2", "ListRelationshipsRequest"),
    "revocations": ("revocation_pb2", "ListRevocationsRequest"),
    "rollouts": ("rollout_pb2", "ListRolloutsRequest"),
    "tpm-manufacturers": ("endorsement_pb2", "ListTpmManufacturersRequest"),
    "vex-documents": ("vex_pb2", "ListVexDocumentsRequest"),
}


#: The resource name pattern for each metavar.
_PATTERNS = {"DOMAIN": "domains/*", "NODE": "nodes/*"}


def add_by_metavar(parameter: click.Parameter) -> None:
    """Enables shell completion for a parameter whose metavar contains DOMAIN or NODE, such as [DOMAIN|NODE]."""
    words = (parameter.metavar or "").strip("[].").split("|")
    complete = name_completer(*(_PATTERNS[word] for word in words if word in _PATTERNS))

    def complete_items(ctx: click.Context, incomplete: str) -> list[Any]:
        return list(map(CompletionItem, complete(ctx, parameter, incomplete)))

    if _PATTERNS.keys() & words:
        parameter.shell_complete = complete_items  # type: ignore[method-assign]


def name_completer(*patterns: str) -> Callable[[click.Context, click.Parameter, str], list[str]]:
    """Returns a click `shell_complete` callback for resource name patterns.

    The callback suggests short names, such as `d1/p1` for the pattern "domains/*/policies/*".
    """
    collections = [pattern.rpartition("/*")[0].rpartition("/")[2] for pattern in patterns]

    def complete(context: click.Context, parameter: click.Parameter, incomplete: str) -> list[str]:
        candidates: list[str] = []

        def fetch() -> None:
            with suppress(ClientError):
                for collection in filter(LIST_REQUESTS.__contains__, collections):
                    candidates.extend(_fetch_names(context, collection, incomplete))

        # The client's timeout applies to each address, so a thread is needed to limit the total wait.
        thread = threading.Thread(target=fetch, daemon=True)
        thread.start()
        thread.join(MAX_WAIT_S)
        return [name for name in candidates if name.startswith(incomplete) and name.isprintable()]

    return complete


def _fetch_names(context: click.Context, collection: str, incomplete: str) -> list[str]:
    """Returns the short names of the resources in a collection. Raises `ClientError`."""
    module, request_type = LIST_REQUESTS[collection]
    request: Any = getattr(import_module(f"souverix.v1.{module}"), request_type)(page_size=MAX_NAMES)
    if collection == "nodes":
        request.filter = f'id = "{incomplete}*"'
        request.read_mask.paths.append("name")
    settings = replace(
        client_context(get_global_settings(context)), timeout_s=MAX_WAIT_S / 2, retry_for_s=0, auto_renew=False
    )
    with Client(settings) as client:
        reply = client.call(request)
    items = next(getattr(reply, field.name) for field in reply.DESCRIPTOR.fields if field.is_repeated)
    return ["/".join(item.name.split("/")[1::2]) for item in items]
