"""The options with which commands and jobs run a script."""

from collections.abc import Mapping
from typing import Any

from souverix.cli.documents import collect_assignments, split_assignment
from souverix.settings.options import combined, option
from souverix.v1 import command_pb2

# The options are eager, so that the callback of a job's --action can read them.
script_options = combined(
    option(
        "--param KEY=VALUE",
        "Value of a script parameter. Repeatable. Values are audited, so do not pass secrets.",
        "script_parameters",
        multiple=True,
        is_eager=True,
    ),
    option(
        "--read-only",
        "Nodes reject the script unless it is declared read-only. A read-only command also runs during a freeze, "
        "outside maintenance windows and in quarantine, but a job does not.",
        is_eager=True,
    ),
)


def build_script_action(script: str, option_values: Mapping[str, Any]) -> command_pb2.Action:
    """Builds the action that runs a script with the values of `script_options`. Raises `BadInput`."""
    parameters = collect_assignments(map(split_assignment, option_values["script_parameters"]))
    return command_pb2.Action(
        run_script=command_pb2.RunScript(script=script, parameters=parameters, read_only=option_values["read_only"])
    )
