"""Command tree conventions: a small command set, no aliases, and consistent options."""

import re
from collections import defaultdict

import click
import pytest

from souverix.cli import suggestions, verbs
from souverix.cli.kinds import KINDS, MODULES, SECTIONS
from souverix.cli.program import program
from tests.support.command_lines import find_unknown_word
from tests.unit.cli.scripted import ctl
from tools.docs.commands import contexts

COMMANDS = {
    context.command_path.removeprefix("souverixctl").strip(): context.command
    for context in contexts(program, "souverixctl")
}
#: Commands whose --domain names a single resource's domain. In all others, it is a filter.
WITH_ONE_DOMAIN = {
    "auth can-i", "config set-context", "create image", "create node", "create payload", "create relationship",
    "pki init", "pki pins publish", "pki revoke", "set placement",
}  # fmt: skip


def options_of(command: click.Command) -> dict[str, click.Option]:
    options = [parameter for parameter in command.params if isinstance(parameter, click.Option)]
    return {name: option for option in options for name in option.opts}


def test_command_count_is_limited() -> None:
    assert len(program.commands) <= 26
    assert sum(not isinstance(command, click.Group) for command in COMMANDS.values()) <= 237


async def test_help_starts_with_all_commands_and_untruncated_summaries() -> None:
    commands, _, _ = (await ctl("--help")).out.partition("Examples:")
    text = " ".join(commands.split())
    assert "--server" not in text
    for name, command in program.commands.items():
        assert f" {name} {command.help}" in text


def test_no_command_has_two_names() -> None:
    assert len({id(command) for command in COMMANDS.values()}) == len(COMMANDS)


def test_no_option_has_two_long_names() -> None:
    for path, command in COMMANDS.items():
        for option in options_of(command).values():
            assert sum(name.startswith("--") for name in option.opts) == 1, (path, option.opts)


def test_every_kind_has_a_verb_and_every_subcommand_is_a_kind() -> None:
    names = {name for verb in verbs.ALL for name in verb.commands}
    assert {KINDS[name][0] for name in names} == {forms[0] for forms in KINDS.values()}


def test_an_option_takes_the_same_kind_of_value_everywhere() -> None:
    values: dict[str, set[tuple[str, str]]] = defaultdict(set)
    for command in COMMANDS.values():
        for name, option in options_of(command).items():
            value = "choice" if isinstance(option.type, click.Choice) else option.metavar or "flag"
            values[name].add((option.opts[-1], "PATH" if value in ("FILE", "DIR") else value))
    values["--version"].remove(("--version", "flag"))  # `souverixctl --version`
    values["-f"].remove(("--follow", "flag"))  # `logs -f`, as in kubectl, docker and journalctl.
    assert not {name: found for name, found in values.items() if len(found) > 1}


def test_global_options_have_the_same_meaning_in_every_command() -> None:
    shared = options_of(program)
    del shared["--version"]  # Only valid without a command.
    for path, command in COMMANDS.items():
        names = [name for parameter in command.params for name in parameter.opts]
        assert len(names) == len(set(names)), path
        for name, option in options_of(command).items():
            assert name not in shared or option.callback is shared[name].callback, (path, name)


def test_options_of_a_command_have_distinct_parameter_names() -> None:
    assert not [
        path
        for path, command in COMMANDS.items()
        if len({parameter.name for parameter in command.params}) < len(command.params)
    ]


def test_commands_that_filter_by_domain_also_accept_subtree() -> None:
    without = {
        path
        for path, command in COMMANDS.items()
        if "--domain" in options_of(command) and "--subtree" not in options_of(command)
    }
    # These show a tree or a graph that starts at the domain.
    rooted = {"get overview", "get compliance", "get authority", "get graph"}
    assert without == WITH_ONE_DOMAIN | rooted


def test_reads_include_subdomains_by_default_and_writes_do_not() -> None:
    for path, command in COMMANDS.items():
        if subtree := options_of(command).get("--subtree"):
            assert (subtree.default is True) == ("--dry-run" not in options_of(command)), path


def test_every_suggested_command_exists() -> None:
    assert set(suggestions.ACTIONS.values()) <= COMMANDS.keys()
    for line in suggestions.EQUIVALENTS.values():
        assert find_unknown_word(program, line.split()) is None, line


async def test_an_option_is_suggested_only_where_it_exists() -> None:
    assert "--domain" not in (await ctl("describe", "node", "n1", "-n", "a1")).err


@pytest.mark.parametrize(
    ("guess", "hint"),
    [
        ("get nodes -A", "All domains are listed by default"),
        ("get nodes -n a1", "Use --domain DOMAIN"),
        ("-n a1 get nodes", "Use --domain DOMAIN"),
        ("get node n1 n2", "--filter 'id = A OR id = B'"),
        ("get domain a1 a2", "Specify one name"),
        ("get xyz", "No such kind 'xyz'. `souverixctl get --help` lists the kinds."),
        ("get ndoes", "No such kind 'ndoes'. Did you mean 'nodes'?"),
        ("delete peers", "`delete` does not apply to 'peers'. Commands for this kind: get peers"),
        ("get deployments", "`souverixctl get --help` lists the kinds."),
        ("delete peerz", "`souverixctl delete --help` lists the kinds."),
        ("approve enrollment zone/e1", "Use: souverixctl pki approve zone/e1"),
        ("accept enrollment", "pki approve, pki reject."),
        ("pause rollout zone/r1", "Use: souverixctl rollout pause zone/r1"),
        ("create backup", "Use: souverixctl backup create"),
        ("remove node n1 --dry-run", "Use: souverixctl delete node n1 --dry-run"),
        ("watch nodes", "Use: souverixctl get nodes -w"),
        ("wait node n1 --for mode=LIVE --timeout 30s", "use --wait-timeout to limit the wait (currently 5m)"),
    ],
)
async def test_kubectl_syntax_suggests_the_souverixctl_equivalent(guess: str, hint: str) -> None:
    assert hint in (await ctl(*guess.split())).err


def test_every_kind_is_in_one_help_section() -> None:
    assert sorted(" ".join(SECTIONS.values()).split()) == sorted(kind.partition("/")[0] for kind in MODULES)


async def test_help_of_get_starts_with_the_common_kinds_and_lists_every_kind_once() -> None:
    sections = (await ctl("get", "--help")).out.partition("\nCommon kinds:\n")[2]
    listed = re.findall(r"(?m)^  (\S+)", sections)
    assert listed[:3] == ["overview", "attention", "nodes"]
    assert sorted(listed) == sorted(verbs.get.commands)
