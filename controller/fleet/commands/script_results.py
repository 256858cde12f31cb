"""Limits the size of script results, and removes their output for readers who may not see it."""

from typing import Final

from controller.fleet.state_view import StateView
from federation.events.aspects import COMMAND
from federation.events.invalid_values import remove_invalid
from souverix.agent.v1 import nodelink_pb2
from souverix.v1 import script_pb2

#: The result limit if a command or job has at most `MAX_TARGETS_FOR_LARGE_RESULTS` targets.
LARGE_RESULT_BYTES: Final = 64 * 1024

#: The result limit otherwise. Results are events, which every upstream controller stores.
SMALL_RESULT_BYTES: Final = 4 * 1024

MAX_TARGETS_FOR_LARGE_RESULTS: Final = 64

#: Allowance for everything but the output, such as the exit code, the duration and the error message.
RESULT_OVERHEAD_BYTES: Final = 1024

#: Maximum length of a signal name, such as "SIGRTMIN+15".
_MAX_SIGNAL_CHARACTERS: Final = 16


def choose_result_limit(target_count: int) -> int:
    """Returns the result limit, in bytes, of a command or job with `target_count` targets."""
    return LARGE_RESULT_BYTES if target_count <= MAX_TARGETS_FOR_LARGE_RESULTS else SMALL_RESULT_BYTES


def clamp_result_limit(recorded_bytes: int) -> int:
    """Returns the effective limit for a recorded one, which is unset in the commands of other actions."""
    return min(max(recorded_bytes, SMALL_RESULT_BYTES), LARGE_RESULT_BYTES)


def enforce_result_limit(state_view: StateView, domain: str, result: nodelink_pb2.CommandResult) -> None:
    """Discards the output of a node's result, in place, if it exceeds the limit of its command in `domain`.

    Agents truncate the output themselves, so only a faulty or compromised agent is affected. The state, the exit code
    and the duration are kept.
    """
    # Parsing a command takes time in proportion to its targets, so skip it for a result that fits every limit.
    if result.ByteSize() <= SMALL_RESULT_BYTES + RESULT_OVERHEAD_BYTES:
        return
    command = COMMAND.read(state_view, domain, f"commands/{result.command_id}")
    if command is None or not command.action.HasField("run_script"):
        result.ClearField("script_result")
        return
    result.ClearField("output")
    limit_bytes, reported = clamp_result_limit(command.max_result_bytes), result.script_result
    if reported.ByteSize() <= limit_bytes + RESULT_OVERHEAD_BYTES:
        return
    kept = copy_status(reported)
    kept.stdout_dropped_bytes = len(reported.stdout.encode())
    kept.stderr_dropped_bytes = len(reported.stderr.encode())
    if reported.HasField("json"):
        kept.json_error = f"the result exceeds {limit_bytes} bytes"
    reported.CopyFrom(kept)


def sanitize_result(result: script_pb2.ScriptResult) -> None:
    """Removes invalid values, and the fields that only a controller may set, from a node's result in place."""
    remove_invalid(result)
    for name in ("output_withheld", "restricting_domain", "encrypted_output"):
        result.ClearField(name)


def withhold_output(result: script_pb2.ScriptResult) -> None:
    """Reduces a result, in place, to how the script ended."""
    result.CopyFrom(copy_status(result))
    result.output_withheld = True


def copy_status(result: script_pb2.ScriptResult) -> script_pb2.ScriptResult:
    """Copies only the fields that are known to contain no output, so that a new field is withheld by default."""
    status = script_pb2.ScriptResult(signal=result.signal[:_MAX_SIGNAL_CHARACTERS], timed_out=result.timed_out)
    if result.HasField("exit_code"):
        status.exit_code = result.exit_code
    if result.HasField("duration"):
        status.duration.seconds, status.duration.nanos = result.duration.seconds, result.duration.nanos
    return status
