"""Completes the names of commands and kinds from an index, because loading the commands takes half a second.

`python -m tools.command_index` generates the index from the real commands, and a test keeps it up to date. This module
runs for every press of the Tab key, so it imports only what the interpreter has already loaded.
"""

import os
import sys

#: The environment variable with which click's shell scripts request completions.
COMPLETION_VARIABLE = "_SOUVERIXCTL_COMPLETE"

#: Each line has a command, such as "get nodes", a tab, and the command's summary.
INDEX_FILE = os.path.join(os.path.dirname(__file__), "command_index.tsv")

#: The format in which each shell's script expects a candidate.
_CANDIDATE_FORMATS = {
    "bash_complete": "plain,{name}",
    "zsh_complete": "plain\n{name}\n{summary}",
    "fish_complete": "plain,{name}\t{summary}",
}


def read_subcommands(group: str) -> dict[str, str]:
    """Returns the summaries of a group's commands by name. Empty if `group` is not the name of a group.

    `group` omits the program's name. It is "pki key" for `souverixctl pki key`, and empty for the top level.
    """
    summaries = {}
    with open(INDEX_FILE, encoding="utf-8") as index:
        for line in index:
            command, _, summary = line.rstrip("\n").partition("\t")
            parent, _, name = command.rpartition(" ")
            if parent == group:
                summaries[name] = summary
    return summaries


def complete_command_name() -> bool:
    """Prints the candidates if a shell has started this process to complete a command or kind.

    Returns False if click must handle the invocation, for example to complete an option or a resource name.
    """
    request = os.environ.get(COMPLETION_VARIABLE, "")
    if request not in _CANDIDATE_FORMATS:
        return False
    words, position = os.environ["COMP_WORDS"].split()[1:], os.environ["COMP_CWORD"]
    if request == "fish_complete":  # Fish passes the words up to the cursor, and the last word instead of its position.
        group_words, prefix = words[:-1] if position else words, position
    else:
        index = int(position) - 1
        group_words, prefix = words[:index], "".join(words[index : index + 1])
    is_plain_word = not prefix or (prefix[0].isalnum() and prefix.replace("-", "").isalnum())
    summaries = read_subcommands(" ".join(group_words))
    if not (is_plain_word and summaries):
        return False
    candidates = (
        _CANDIDATE_FORMATS[request].format(name=name, summary=summary)
        for name, summary in summaries.items()
        if name.startswith(prefix)
    )
    try:
        os.write(sys.stdout.fileno(), ("\n".join(candidates) + "\n").encode())
    except BrokenPipeError:
        sys.exit(1)
    return True
