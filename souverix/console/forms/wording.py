"""Says in the words of a form what a command or the controller has said."""

from __future__ import annotations

import re

from souverix.client import ClientError, Refused, StatusCode
from souverix.client.errors import ETAG_MISMATCH
from souverix.console import display
from souverix.console.forms.action import Action, Form, Outcome, lines_of
from souverix.console.forms.command_line import CommandLine, WrongField

_FLAG = re.compile(r"(?<![\w'-])--([a-z][a-z-]+)")
#: A field or a method, as the subject of a message.
_OF_THE_API = re.compile(r"^((\w+\.)?spec\.\S+|souverix\.v1\.\S+|\w+_id) (?=[a-z])")
#: A field in front of its value, which says enough.
_BEFORE_VALUE = re.compile(r"^((\w+\.)?spec\.\S+|\w+_id) (?=')")
#: Advice that helps only on a command line, or says nothing.
_OF_NO_USE = re.compile("souverixctl|`|^correct |the message ")


def sentence(line: CommandLine, text: str) -> str:
    """Returns a message as a sentence, with labels for options and without commands to type."""

    def label(match: re.Match[str]) -> str:
        field = line.fields.get(match[1])
        return f"“{field.label if field and field.label else match[1].replace('-', ' ')}”"

    first, *others = _OF_THE_API.sub("this ", _BEFORE_VALUE.sub("", text)).split("; ")
    # An id at the beginning keeps its case.
    first = re.sub("^[a-z]+,? ", lambda match: match[0].capitalize(), first)
    text = "; ".join([first, *(each for each in others if not _OF_NO_USE.search(each))])
    text = display.sentence(_FLAG.sub(label, text))
    return f"{text.removesuffix('.')}."


def explanation(line: CommandLine, error: ClientError) -> str:
    """Returns the cause of an error, and what to do."""
    if error.outcome_unknown:
        return "The controller did not confirm the change, so its outcome is unknown. It is safe to repeat."
    if isinstance(error, Refused) and error.reason == ETAG_MISMATCH:
        return "It has changed since you saw it. Go back, and look at it again."
    no_answer = (StatusCode.UNAVAILABLE, StatusCode.DEADLINE_EXCEEDED)
    if isinstance(error, Refused) and error.code in no_answer and not error.reason:
        return "The controller did not answer. It is safe to repeat."
    return sentence(line, "; ".join(filter(None, [error.message, error.next_step])))


def field_of(line: CommandLine, form: Form, error: ClientError) -> str:
    """Returns the visible field that an error is about, or an empty text."""
    names = [error.field] if isinstance(error, WrongField) else []
    flags = _FLAG.findall(f"{error.message} {error.next_step}")
    names += [flag for flag in flags if form.get(flag)] + flags
    if isinstance(error, Refused):
        path = re.findall(r"\w+", error.metadata.get("field", ""))
        names += [
            name for name, each in line.options.items() if str(each.name).split("__")[-1] in path
        ]
        # The controller does not say which of several filters is wrong.
        filters = [name for name in ("filter", "wave", "condition") if form.get(name)]
        if path == ["filter"] and len(filters) == 1:
            names += filters
        if "target_version" in path:
            names.append("version")
        if "configuration" in path:
            names.append("config")
        if error.code is StatusCode.ALREADY_EXISTS or "".join(path).endswith("_id"):
            names.append("id")
    if not isinstance(error, Refused) or error.code is StatusCode.INVALID_ARGUMENT:
        names += [
            name
            for name in line.fields
            if any(repr(each) in error.message for each in lines_of(form.get(name, "")))
        ]
    if key := re.match(r"the value of (\S+?),? ", error.message):
        names += [
            name for name in line.fields if f"{key[1]}=" in form.get(name, "").replace(" ", "")
        ]
    return next((name for name in names if name in line.fields and line.fields[name].label), "")


def notice(action: Action, line: CommandLine, outcome: Outcome) -> str:
    """Returns what has happened, for an action that does not say it itself."""
    count = len(outcome.writes)
    # It is not "done": nodes and other controllers act on a write later, or never.
    recorded = f"Recorded: {action.title}{f', for {count:,}' if count > 1 else ''}."
    return " ".join([recorded, *(sentence(line, each) for each in outcome.warnings)])


def reservations(outcome: Outcome) -> str:
    """Returns what the receipts add to a notice, after a space."""
    receipts = [each.reply.receipt for each in outcome.writes if hasattr(each.reply, "receipt")]
    texts = {
        "repeated_request": " This was sent before, so nothing changed now.",
        "unconfirmed": " This site decided it alone: it is unconfirmed until the link is back.",
        "arrival_pending": " Pages show it when it has arrived here.",
    }
    notes = [text for flag, text in texts.items() if any(getattr(r, flag) for r in receipts)]
    if closed := outcome.conflict_notices:
        notes.append(
            f" {closed[0]}" if len(closed) == 1 else f" This closed {len(closed):,} open conflicts."
        )
    return "".join(notes)
