"""Suggests the `souverixctl` equivalent of an unknown command, such as a kubectl command."""

import shlex
from collections.abc import Sequence
from itertools import takewhile
from typing import Any

import click

from souverix.cli.kinds import KINDS

#: Maps commonly guessed commands to their equivalents. NAME is replaced with the given resource name, and WORDS with
#: all remaining arguments.
EQUIVALENTS = {
    "cordon": "set lifecycle NAME enter-maintenance --duration 4h --reason TEXT",
    "drain": "set lifecycle NAME enter-maintenance --duration 4h --reason TEXT",
    "uncordon": "set lifecycle NAME leave-maintenance",
    "exec": "command run-script NAME --script SCRIPT",
    "who-runs": "get affected-nodes WORDS",
    "get advisories": "get feeds",
    "describe vulnerability": "get affected-nodes WORDS",
    "rollout explain": "rollout status WORDS",
    "rollout plan": "set policy WORDS --dry-run",
    "top": "get overview",
    "status": "federation status",
    "cluster-info": "federation status",
    "api-resources": "get --help",
    "config view": "config get-contexts -o wide",
    "version": "--version",
    "whoami": "auth whoami",
    "help": "--help",
}
_VERBS = ("get", "describe", "create", "set", "edit", "delete", "label", "wait")
#: Common synonyms for the verbs.
_SYNONYMS = {
    "list": "get", "ls": "get", "watch": "get", "show": "describe", "add": "create", "start": "create",
    "update": "set", "patch": "set", "remove": "delete", "rm": "delete",
}  # fmt: skip

#: Commands that do not follow the VERB KIND pattern, by (verb, singular kind).
ACTIONS = {
    ("approve", "enrollment"): "pki approve",
    ("reject", "enrollment"): "pki reject",
    ("deny", "enrollment"): "pki reject",
    ("revoke", "certificate"): "pki revoke",
    ("revoke", "token"): "delete token",
    ("resolve", "conflict"): "set conflict",
    ("move", "node"): "set placement",
    ("ping", "node"): "command ping",
    ("restart", "node"): "command restart",
    ("retire", "domain"): "federation retire",
    ("transfer", "authority"): "federation transfer-authority",
}

_NO_ROLLOUT_WRITES = (
    "A rollout starts when you edit a policy that has a strategy: use `set policy` or `create policy`, with an option"
    " such as --wave 10%. `rollout abort` stops a rollout, and `create job` runs a command in waves."
)

#: Hints for kubectl options.
_OPTION_HINTS = {
    **dict.fromkeys(("-A", "--all-namespaces"), "All domains are listed by default."),
    **dict.fromkeys(("-n", "--namespace"), "Use --domain DOMAIN to list one domain."),
}


def suggest_hint(error: click.ClickException) -> str:
    """Returns a hint for an unknown option or extra argument, or an empty string if there is none."""
    if isinstance(error, click.NoSuchOption):
        if error.option_name == "--target-version":  # The field's name in files and in the API.
            return "Use --version NAME=VERSION."
        return _OPTION_HINTS.get(error.option_name, "") if _accepts_domain_hint(error.ctx) else ""
    context = getattr(error, "ctx", None)
    if context is None or "unexpected extra argument" not in error.message:
        return ""
    match context.command_path.split()[1:]:
        case ["get", "node" | "nodes"]:
            return "Specify one name, or use: souverixctl get nodes --filter 'id = A OR id = B'"
        case ["get", "vulnerability" | "vulnerabilities"]:
            return "Specify --node or --artifact. For one vulnerability, use: souverixctl get affected-nodes ID"
        case ["create", "advisory" | "advisories"]:
            return "Import one file at a time."
        case ["get", _] if context.params.get("name"):
            return "Specify one name, or omit it to list all."
    return ""


def _accepts_domain_hint(context: click.Context | None) -> bool:
    """Returns whether a hint about --domain applies: the command is a `get` with that option, or is not known yet."""
    if context is None or context.parent is None:
        return True
    has_domain = any("--domain" in parameter.opts for parameter in context.command.params)
    return has_domain and context.parent.info_name == "get"


def suggest(context: click.Context, rest: Sequence[str]) -> str:
    """Returns a suggestion for an unknown command, or an empty string if there is none.

    `context` belongs to the group that failed to resolve `rest[0]`.
    """
    arguments = [*context.command_path.split()[1:], *rest]
    words = list(takewhile(lambda word: not word.startswith("-"), arguments))
    for guess, equivalent in EQUIVALENTS.items():
        word_count = len(guess.split())
        if words[:word_count] == guess.split():
            name = words[-1] if len(words) > word_count else "NODE"
            remaining_arguments = shlex.join(arguments[word_count:]) or "--help"
            return f"Use: souverixctl {equivalent.replace('NAME', name).replace('WORDS', remaining_arguments)}"
    first_word, second_word = [*words, ""][:2]
    if first_word in ("create", "set", "edit", "delete") and second_word in KINDS["rollout"]:
        return _NO_ROLLOUT_WRITES
    # Keep the options, because dropping --dry-run or --domain would change the command's effect.
    trailing_arguments = arguments[len(words[:2]) :]
    kind, _, name = second_word.partition("/")
    if name and first_word in _list_kind_verbs(context, kind):
        return _format_suggestion(first_word, KINDS[kind][0], name, *trailing_arguments)
    # Handles the forms "list nodes", "rollout list" and "nodes", in that order.
    for verb, kind in ((first_word, second_word), (second_word or "get", first_word)):
        if (equivalent := _SYNONYMS.get(verb, verb)) in _list_kind_verbs(context, kind):
            kind = KINDS[kind][-1] if equivalent == "get" and not words[2:] else kind
            return _format_suggestion(equivalent, kind, *trailing_arguments, *(["-w"] if verb == "watch" else []))
        singular = KINDS.get(kind, [kind])[0]
        if action := ACTIONS.get((verb, singular)):
            return _format_suggestion(*action.split(), *trailing_arguments)
        if _find_command(context, singular, verb):  # For example, "pause rollout".
            return _format_suggestion(singular, verb, *trailing_arguments)
    for kind in (first_word, second_word):
        if commands := _list_kind_commands(context, kind):
            return f"Commands for this kind: {', '.join(commands)}."
    return ""


def _format_suggestion(*words: str) -> str:
    return f"Use: souverixctl {shlex.join(words)}"


def _list_kind_commands(context: click.Context, kind: str) -> list[str]:
    """Returns the commands that apply to a kind."""
    singular = KINDS.get(kind, [kind])[0]
    commands = [f"{verb} {kind}" for verb in _list_kind_verbs(context, kind)]
    commands += [action for (_, action_kind), action in ACTIONS.items() if action_kind == singular]
    if commands and (group := _load_group(context, singular)):
        commands += [f"{singular} {name}" for name in group.list_commands(context)]
    return list(dict.fromkeys(commands))


def _list_kind_verbs(context: click.Context, kind: str) -> list[str]:
    """Returns the verbs that support a kind."""
    return [verb for verb in _VERBS if kind in KINDS and _find_command(context, verb, kind)]


def _find_command(context: click.Context, group_name: str, name: str) -> click.Command | None:
    group = _load_group(context, group_name)
    return group.get_command(context, name) if group else None


def _load_group(context: click.Context, name: str) -> click.Group | None:
    """Loads a top-level group. Returns None if there is no such group."""
    program: Any = context.find_root().command
    command = program.commands[name].load() if name in program.commands else None
    return command if isinstance(command, click.Group) else None
