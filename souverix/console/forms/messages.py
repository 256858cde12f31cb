"""Adapts CLI and controller messages for display in a form."""

import re

from souverix.client import ApiError, ClientError, StatusCode
from souverix.client.errors import ETAG_MISMATCH
from souverix.console import display
from souverix.console.forms.action import Form, FormAction, FormOutcome, split_lines
from souverix.console.forms.command_line import CommandLine, InvalidFieldValue

PREVIEW_CHANGED = "The preview has changed since you last saw it. No changes were made. Review it and confirm again."

_FLAG = re.compile(r"(?<![\w'-])--([a-z][a-z-]+)")
#: Matches an API field or method name that is the subject of a message.
_API_SUBJECT = re.compile(r"^((\w+\.)?spec\.\S+|souverix\.v1\.\S+|\w+_id) (?=[a-z])")
#: Matches an API field name that is followed by its quoted value, and is therefore redundant.
_FIELD_BEFORE_VALUE = re.compile(r"^((\w+\.)?spec\.\S+|\w+_id) (?=')")
#: Matches hints that are generic or apply only to the command line.
_IRRELEVANT_HINT = re.compile("souverixctl|`|^correct ")


def format_message(command_line: CommandLine | None, text: str) -> str:
    """Formats a message as a sentence, replacing option names with field labels and dropping CLI hints."""

    def replace_flag(match: re.Match[str]) -> str:
        field = command_line.fields.get(match[1]) if command_line else None
        return f"“{field.label if field and field.label else match[1].replace('-', ' ')}”"

    first_clause, *other_clauses = _API_SUBJECT.sub("this ", _FIELD_BEFORE_VALUE.sub("", text)).split("; ")
    # Capitalize only a plain word, because IDs are case-sensitive.
    first_clause = re.sub("^[a-z]+,? ", lambda match: match[0].capitalize(), first_clause)
    text = "; ".join([first_clause, *(clause for clause in other_clauses if not _IRRELEVANT_HINT.search(clause))])
    text = display.humanize_message(_FLAG.sub(replace_flag, text))
    return f"{text.removesuffix('.')}."


def format_error(command_line: CommandLine | None, error: ClientError) -> str:
    """Formats an error and its suggested remedy for display in a form."""
    if error.outcome_unknown:
        return "The controller did not confirm the change, so its outcome is unknown. It is safe to retry."
    if isinstance(error, ApiError) and error.reason == ETAG_MISMATCH:
        return "The resource has changed since you loaded this page. Go back and review the latest version."
    no_response_codes = (StatusCode.UNAVAILABLE, StatusCode.DEADLINE_EXCEEDED)
    if isinstance(error, ApiError) and error.code in no_response_codes and not error.reason:
        return "The controller did not respond. It is safe to retry."
    message = display.suggest_filter_field(error.message)
    return format_message(command_line, "; ".join(filter(None, [message, error.next_step])))


def find_error_field(command_line: CommandLine, form: Form, error: ClientError) -> str:
    """Returns the name of the visible field that caused an error, or an empty string if there is none."""
    candidates = [error.field] if isinstance(error, InvalidFieldValue) else []
    flags = _FLAG.findall(f"{error.message} {error.next_step}")
    candidates += [flag for flag in flags if form.get(flag)] + flags
    if isinstance(error, ApiError):
        path = re.findall(r"\w+", error.metadata.get("field", ""))
        candidates += [
            name for name, option in command_line.options.items() if str(option.name).split("__")[-1] in path
        ]
        # The error does not identify the invalid filter, so blame a filter field only if exactly one is filled in.
        filters = [name for name in ("filter", "wave", "condition") if form.get(name)]
        if path == ["filter"] and len(filters) == 1:
            candidates += filters
        if error.code is StatusCode.ALREADY_EXISTS or "".join(path).endswith("_id"):
            candidates.append("id")
    if not isinstance(error, ApiError) or error.code is StatusCode.INVALID_ARGUMENT:
        candidates += [
            name
            for name in command_line.fields
            if any(repr(value) in error.message for value in split_lines(form.get(name, "")))
        ]
    if key := re.match(r"the value of (\S+?),? ", error.message):
        candidates += [name for name in command_line.fields if f"{key[1]}=" in form.get(name, "").replace(" ", "")]
    return next((name for name in candidates if name in command_line.fields and command_line.fields[name].label), "")


def format_default_notice(action: FormAction, command_line: CommandLine, outcome: FormOutcome) -> str:
    """Returns the success message for an action that does not define its own."""
    count = len(outcome.writes)
    # Avoid the word "done", because nodes and other controllers apply the write asynchronously and may fail.
    summary = f"Request accepted: {action.title}{f' ({count:,} resources)' if count > 1 else ''}."
    return " ".join([summary, *(format_message(command_line, warning) for warning in outcome.warnings)])


def format_caveats(outcome: FormOutcome) -> str:
    """Returns caveats from the write receipts to append to a success message, each with a leading space."""
    receipts = [write.reply.receipt for write in outcome.writes if hasattr(write.reply, "receipt")]
    if receipts and all(receipt.unchanged for receipt in receipts):
        return " These values were already set, so nothing was changed."
    caveats = {
        "repeated_request": " This request was a duplicate, so no further changes were made.",
        "arrival_pending": " The change will appear once it has been replicated to this controller.",
    }
    notes = [text for flag, text in caveats.items() if any(getattr(receipt, flag) for receipt in receipts)]
    notes += dict.fromkeys(
        f" The change is unconfirmed until it reaches the master-of-record of {receipt.domain}, to which "
        f"{receipt.controller} is not connected."
        for receipt in receipts
        if receipt.unconfirmed
    )
    if closed_conflicts := outcome.conflict_notices:
        notes.append(
            f" {closed_conflicts[0]}"
            if len(closed_conflicts) == 1
            else f" This closed {len(closed_conflicts):,} open conflicts."
        )
    return "".join(notes)
