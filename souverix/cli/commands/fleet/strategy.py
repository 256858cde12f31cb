"""The options that set the rollout strategy of a policy or a job."""

import re

import click

from souverix.cli.output.times import parse_duration
from souverix.client.errors import BadInput
from souverix.settings.options import combined, option
from souverix.v1 import rollout_pb2

#: An optional name, followed by a percentage, a filter or both.
_WAVE_PATTERN = re.compile(r"(?:(?P<name>[\w-]+): +)?(?:(?P<percent>[1-9]\d{0,2})%)? *(?P<filter>.*)")

#: A threshold at the end of a wave.
_THRESHOLD_PATTERN = re.compile(r"(?P<wave>.*); *(?P<name>[a-z-]+) *= *(?P<value>\d{1,9}%?)")


def parse_wave(text: str) -> rollout_pb2.RolloutWave:
    """Parses a wave such as "canary: tags:lab", "10% region = north" or "10%; min-succeeded=2". Raises BadInput."""
    if threshold := _THRESHOLD_PATTERN.fullmatch(text.strip()):
        if threshold["name"] != "min-succeeded" or not threshold["value"].isdigit():
            raise BadInput(f"{text.rpartition(';')[2].strip()!r} is not a valid threshold", "use min-succeeded=N")
        wave = parse_wave(threshold["wave"])
        wave.min_succeeded = int(threshold["value"])
        return wave
    match = _WAVE_PATTERN.fullmatch(text.strip())
    if match is None or not (match["percent"] or match["filter"]):
        raise BadInput(
            f"{text!r} is not a valid wave", "use a filter or a percentage, such as 'canary: tags:lab' or 10%"
        )
    return rollout_pb2.RolloutWave(
        name=match["name"] or "",
        percent=int(match["percent"]) if match["percent"] else None,
        node_filter=match["filter"] or None,
    )


strategy_options = combined(
    option(
        "--wave WAVE",
        "Add a wave of nodes, selected by a filter, a percentage or both, with an optional name. "
        "Repeatable; waves run in order, and the remaining nodes form the last wave. To start the next "
        "wave as soon as 5 nodes are updated, write '10%; min-succeeded=5'.",
        "strategy__waves",
        multiple=True,
        type=parse_wave,
    ),
    option(
        "--max-unavailable N",
        "Maximum number of nodes that can be unavailable at once, counting nodes that are draining, are "
        "updating or are down after an update. Default: 10.",
        "strategy__max_unavailable",
        type=click.IntRange(min=1),
    ),
    option(
        "--soak-time DURATION",
        "How long a node must stay healthy before it counts as updated. Default: 1m.",
        "strategy__soak_time",
        type=parse_duration,
    ),
    option(
        "--on-failure",
        "What to do when too many nodes fail. Aborting rolls a policy back to its stable revision. Default: pause.",
        "strategy__on_failure",
        type=click.Choice(["pause", "abort"]),
    ),
    option(
        "--max-failures N",
        "Number of failed nodes to tolerate after the canary wave. Default: 0.",
        "strategy__max_failures",
        type=click.IntRange(min=0),
    ),
    option(
        "--node-timeout DURATION",
        "How long to wait for a node's update result before marking the node as silent. Default: 1h.",
        "strategy__node_timeout",
        type=parse_duration,
    ),
    option(
        "--condition FILTER",
        "Delay a node's update until it matches this filter, such as 'battery >= 50'.",
        "strategy__condition",
    ),
    option(
        "--needs-approval",
        "Require another user's approval before the rollout starts.",
        "strategy__needs_approval",
        default=None,
    ),
)
