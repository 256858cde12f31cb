"""Prepares a node's command result, which is untrusted input, for the event log."""

from controller.fleet.commands.script_results import enforce_result_limit, sanitize_result
from controller.pki.script_output import encrypt_restricted_output
from controller.replica.replica import Replica
from souverix.agent.v1 import nodelink_pb2


def prepare_result(replica: Replica, domain: str, result: nodelink_pb2.CommandResult) -> None:
    """Applies the result limit and the data policy of the node's `domain` to a result, in place."""
    enforce_result_limit(replica.state, domain, result)
    if result.HasField("script_result"):
        sanitize_result(result.script_result)
        encrypt_restricted_output(replica.state, replica.signer.storage_key, domain, result.script_result)
