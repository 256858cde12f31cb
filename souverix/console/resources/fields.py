"""Makes fields for people from the options of a command."""

from __future__ import annotations

import re
from collections.abc import Mapping

import click

from souverix.console import display
from souverix.console.forms.action import Field

#: A form with more fields than this folds away those that are not common.
FEW_FIELDS = 5

_COMMON = {
    "component-type",
    "config",
    "drift-correction",
    "enforced",
    "kind",
    "label",
    "node-tag",
    "tag",
}
_COMMON |= {"digest", "filter", "version", "wave", "action"}

#: Options that only help other options, or say again what another one says.
_LEFT_OUT = {"etag", "key-holder", "no-upload", "reason", "selector", "unset", "unset-config"}

#: Labels and hints, where the name or the help of an option would not do.
_WORDS = {
    "config": ("Configuration", "One value a line, such as sip:log.level=info. Do not enter secrets here."),
    "config-mode": ("Other configurations", "Merge keeps the values that weaker policies give. Replace drops them."),
    "digest": ("Digest", "Of its content, as sha256:…. Only the command line can upload the content."),
    "enforced": ("Enforced", "Domains below cannot override it."),
    "filter": ("Nodes", "A filter, such as tags:lab. Without one, it is for all nodes."),
    "gate": ("Enforcement", ""),
    "id": ("Name", ""),
    "label": ("Labels", "One a line, such as site=harbour."),
    "member": ("Who", "One a line: user:alice for a certificate, oidc:alice@corp or group:noc@corp for a sign-in."),
    "min-battery": ("Least battery charge, in %", ""),
    "node-tag": ("Only nodes with these tags", "One a line. Without any, it is for all nodes."),
    "policy-version": ("Policy label", "Your own label for this state of the policy, such as v2.1."),
    "purl": ("Package URL", ""),
    "requires-online": ("Only while online", ""),
    "role": (
        "Role",
        "A viewer reads. An operator also acts on nodes. A domain admin also sets policies and gives access.",
    ),
    "tag": ("Tags", "One a line."),
    "updater": ("Added components", "One a line, with what updates it, such as redis=systemd."),
    "version": ("Versions", "One per line, such as sip=2.1.0."),
    "wave": ("Waves", "One per line: a percentage such as 10%, or a filter. The remaining nodes come last."),
}  # fmt: skip

#: Sentences of a help text that are about typing.
_ABOUT_TYPING = re.compile(r"--|`|^Repeatable|^Replaces |^Kind of |\b(?!UTC)[A-Z]{3,}\b")


def fields_of(options: Mapping[str, click.Option]) -> list[Field]:
    """Returns a field for each option that people need."""
    options = {name: each for name, each in options.items() if name not in _LEFT_OUT}
    fields = []
    for name, option in options.items():
        label, hint = _WORDS.get(name, (name.replace("-", " ").capitalize(), ""))
        if not hint:
            hint = prose(option.help or "")
            if option.multiple:
                choices = ", ".join(getattr(option.type, "choices", ()))
                hint += f" One a line, of: {choices}." if choices else " One a line."
        is_rare = len(options) > FEW_FIELDS and name not in _COMMON and not option.required
        fields.append(Field(name, label, hint=hint, is_rare=is_rare))
    return fields


def prose(help: str) -> str:
    """Returns the first paragraph of a help text, without what is only true of a command line."""
    text = display.sentence(" ".join(help.partition("\n\n")[0].split()))
    sentences = re.split(r"(?<=\.) ", re.sub(r"(?<!\w)'([^']*)'", r"“\1”", text))
    return " ".join(s for s in sentences if not _ABOUT_TYPING.search(s) and "exit code" not in s)
