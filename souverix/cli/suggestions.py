"""Finds our spelling for a command line that was guessed, such as one from kubectl."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import takewhile

import click

from souverix.cli import verbs

#: Commands of other programs, with what does the same here. NAME stands for the name that was typed.
_EQUIVALENTS = {
    "cordon": "set lifecycle NAME enter-maintenance --duration 4h --reason TEXT",
    "drain": "set lifecycle NAME enter-maintenance --duration 4h --reason TEXT",
    "uncordon": "set lifecycle NAME leave-maintenance",
    "logs": "command collect-logs NAME --wait",
    "exec": "command run-script NAME --script SCRIPT",
    "events": "get history NAME",
    "get events": "get history NAME",
    "top": "get overview",
    "status": "federation status",
    "cluster-info": "federation status",
    "api-resources": "get --help",
    "create backup": "backup create",
    "version": "--version",
    "whoami": "auth whoami",
    "help": "--help",
}
#: Other words for our verbs.
_VERBS = {
    "list": "get", "ls": "get", "watch": "get", "show": "describe", "add": "create", "start": "create",
    "update": "set", "patch": "set", "remove": "delete", "rm": "delete",
}  # fmt: skip


def suggest(arguments: Sequence[str]) -> str:
    """Returns a sentence that names our spelling of an unknown command, or "" if there is none."""
    words = list(takewhile(lambda word: not word.startswith("-"), arguments))
    for guess, ours in _EQUIVALENTS.items():
        length = len(guess.split())
        if words[:length] == guess.split():
            name = words[-1] if len(words) > length else "NODE"
            return f"Use: souverixctl {ours.replace('NAME', name)}"
    first, second = [*words, ""][:2]
    # "list nodes", "rollout list" and "nodes", in this order.
    for verb, kind in ((first, second), (second or "get", first)):
        if (ours := _VERBS.get(verb, verb)) in _verbs_for(kind):
            names = words[2:]
            kind = verbs.KINDS[kind][-1] if ours == "get" and not names else kind
            watch = ["-w"] if verb == "watch" else []
            return f"Use: souverixctl {' '.join([ours, kind, *names, *watch])}"
    for kind in (first, second):
        if others := _verbs_for(kind):
            return f"Use: souverixctl {'|'.join(others)} {kind}"
    return ""


def _verbs_for(kind: str) -> list[str]:
    return [
        str(verb.name)
        for verb in verbs.ALL
        if kind in verbs.KINDS and verb.get_command(click.Context(verb), kind)
    ]
