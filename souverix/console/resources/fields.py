"""Generates form fields from a command's options."""

import re
from collections.abc import Mapping

import click

from souverix.console import display
from souverix.console.forms.action import Field

#: A form with more fields than this collapses the uncommon ones.
COLLAPSE_THRESHOLD = 5

_COMMON_OPTIONS = {"component-type", "drift-correction", "kind", "label", "tag"}
_COMMON_OPTIONS |= {"digest", "filter", "wave", "action"}

#: Options that get no visible field, because they only support or duplicate other options.
_OMITTED_OPTIONS = {"etag", "key-holder", "no-upload", "reason", "selector", "unset"}

#: Labels and hints for options whose name or help text is unsuitable for a form.
_LABELS_AND_HINTS = {
    "action": ("Action", "The command to run on each node, such as restart or run-script calibrate."),
    "digest": ("Digest", "The content digest, as sha256:…. Use the command line to upload the content."),
    "filter": ("Node filter", "For example, tags:lab. Leave empty to select all nodes."),
    "gate": ("Enforcement", ""),
    "id": ("Name", ""),
    "label": ("Labels", "One per line, such as site=harbour."),
    "member": ("Members", "One per line: user:alice (certificate), oidc:alice@corp or group:noc@corp (OIDC)."),
    "min-battery": ("Minimum battery charge (%)", ""),
    "param": ("Script parameters", "One per line, such as name=eth0. Values are audited, so do not enter secrets."),
    "purl": ("Package URL", ""),
    "read-only": ("Read-only script", "Run the script even during a freeze. It must be declared read-only."),
    "requires-online": ("Only while online", ""),
    "role": (
        "Role",
        ("Viewers have read access. Auditors also read the audit log. Operators also manage nodes. "
"Domain admins also edit policies and grant access."),
    ),
    "tag": ("Tags", "One per line."),
    "vulnerability": ("Vulnerability", "An advisory ID, such as CVE-2024-3094."),
    "wave": ("Waves", "One per line: a percentage such as 10%, or a filter. The remaining nodes come last."),
}  # fmt: skip

#: Matches help sentences that describe command-line syntax.
_CLI_SYNTAX = re.compile(r"--|`|^Repeatable|^Replaces |^\w+ kind\.|exit code|^Exits with |\b(?!UTC)[A-Z]{3,}\b")


def build_fields(options: Mapping[str, click.Option]) -> list[Field]:
    """Returns a form field for each option that is useful in a form."""
    options = {name: option for name, option in options.items() if name not in _OMITTED_OPTIONS}
    fields = []
    for name, option in options.items():
        label, hint = _LABELS_AND_HINTS.get(name, (name.replace("-", " ").capitalize(), ""))
        if not hint:
            hint = adapt_help_text(option.help or "")
            if option.multiple:
                choices = ", ".join(getattr(option.type, "choices", ()))
                hint += f" One per line. Allowed values: {choices}." if choices else " One per line."
        is_advanced = len(options) > COLLAPSE_THRESHOLD and name not in _COMMON_OPTIONS and not option.required
        fields.append(Field(name, label, hint=hint, is_advanced=is_advanced))
    return fields


def adapt_help_text(help: str) -> str:
    """Returns the first paragraph of a help text, without the sentences that apply only to the command line."""
    text = display.humanize_message(" ".join(help.partition("\n\n")[0].split()))
    sentences = re.split(r"(?<=\.) ", re.sub(r"(?<!\w)'([^']*)'", r"“\1”", text))
    return " ".join(sentence for sentence in sentences if not _CLI_SYNTAX.search(sentence))
