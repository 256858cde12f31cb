"""Finds our spelling for a command line that was guessed, such as one from kubectl."""

from __future__ import annotations

import shlex
from collections.abc import Sequence
from itertools import takewhile
from typing import Any

import click

from souverix.cli.kinds import KINDS

#: Commands of other programs, with what does the same here. NAME stands for the name that was typed, and WORDS for
#: all that follows the command.
_EQUIVALENTS = {
    "cordon": "set lifecycle NAME enter-maintenance --duration 4h --reason TEXT",
    "drain": "set lifecycle NAME enter-maintenance --duration 4h --reason TEXT",
    "uncordon": "set lifecycle NAME leave-maintenance",
    "exec": "command run-script NAME --script SCRIPT",
    "who-runs": "get affected-nodes WORDS",
    "get advisories": "get feeds",
    "describe vulnerability": "get affected-nodes WORDS",
    "top": "get overview",
    "status": "federation status",
    "cluster-info": "federation status",
    "api-resources": "get --help",
    "config view": "config get-contexts -o wide",
    "create backup": "backup create",
    "version": "--version",
    "whoami": "auth whoami",
    "help": "--help",
}
_VERBS = ("get", "describe", "create", "set", "edit", "delete", "label", "wait")
#: Other words for them.
_SYNONYMS = {
    "list": "get", "ls": "get", "watch": "get", "show": "describe", "add": "create", "start": "create",
    "update": "set", "patch": "set", "remove": "delete", "rm": "delete",
}  # fmt: skip

#: Options of kubectl, with what does the same here.
_OPTIONS = {
    **dict.fromkeys(("-A", "--all-namespaces"), "Without --domain, a list covers all domains."),
    **dict.fromkeys(("-n", "--namespace"), "Use --domain DOMAIN to list one domain."),
}


def hint_for(error: click.ClickException) -> str:
    """Returns a sentence that names our spelling of a refused option or of several names, or "" if there is none."""
    if isinstance(error, click.NoSuchOption):
        return _OPTIONS.get(error.option_name, "")
    context = getattr(error, "ctx", None)
    if context is None or "unexpected extra argument" not in error.message:
        return ""
    match context.command_path.split()[1:]:
        case ["get", "node" | "nodes"]:
            return "Give one name, or use: souverixctl get nodes --filter 'id = A OR id = B'"
        case ["get", "vulnerability" | "vulnerabilities"]:
            return "Give --node or --artifact. For one vulnerability, use: souverixctl get affected-nodes ID"
        case ["create", "advisory" | "advisories"]:
            return "Import one file at a time."
        case ["get", _] if context.params.get("name"):
            return "Give one name, or none to list all."
    return ""


def suggest(context: click.Context, rest: Sequence[str]) -> str:
    """Returns a sentence that names our spelling of an unknown command, or "" if there is none.

    `context` is that of the group which does not know the first word of `rest`.
    """
    arguments = [*context.command_path.split()[1:], *rest]
    words = list(takewhile(lambda word: not word.startswith("-"), arguments))
    for guess, spelling in _EQUIVALENTS.items():
        length = len(guess.split())
        if words[:length] == guess.split():
            name = words[-1] if len(words) > length else "NODE"
            typed = shlex.join(arguments[length:]) or "--help"
            return f"Use: souverixctl {spelling.replace('NAME', name).replace('WORDS', typed)}"
    first, second = [*words, ""][:2]
    kind, _, name = second.partition("/")
    if name and first in _verbs_for(context, kind):
        return f"Use: souverixctl {' '.join([first, KINDS[kind][0], name, *words[2:]])}"
    # "list nodes", "rollout list" and "nodes", in this order.
    for verb, kind in ((first, second), (second or "get", first)):
        if (spelling := _SYNONYMS.get(verb, verb)) in _verbs_for(context, kind):
            names = words[2:]
            kind = KINDS[kind][-1] if spelling == "get" and not names else kind
            watch = ["-w"] if verb == "watch" else []
            return f"Use: souverixctl {' '.join([spelling, kind, *names, *watch])}"
    for kind in (first, second):
        if others := _verbs_for(context, kind):
            return f"Use: souverixctl {'|'.join(others)} {kind}"
    return ""


def _verbs_for(context: click.Context, kind: str) -> list[str]:
    """Returns the verbs that a kind has. It asks the program for them, which loads them only now."""
    program: Any = context.find_root().command
    return [
        verb
        for verb in _VERBS
        if kind in KINDS and program.commands[verb].load().get_command(context, kind)
    ]
