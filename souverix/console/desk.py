"""Takes the forms of one person, one after the other, and answers a repeated one as it did the first time."""

from __future__ import annotations

import asyncio
import hashlib
import secrets
from collections import defaultdict
from collections.abc import Iterable

from souverix.client import AsyncClient
from souverix.console.catalog import ACTIONS
from souverix.console.forms.action import Answer, Form

#: Answers that are kept for a double click or a reload. Later, the controller still knows the id of the request.
MAX_ANSWERS = 16


def form_of(items: Iterable[tuple[str, object]]) -> dict[str, str]:
    """Returns the fields of a query or a body. The values of a repeated field are on a line each."""
    values = defaultdict(list)
    for name, value in items:
        values[name].append(str(value).replace("\r\n", "\n"))
    return {name: "\n".join(filter(None, each)) for name, each in values.items()}


class Desk:
    """The forms of the person whose rights `client` has."""

    def __init__(self, client: AsyncClient) -> None:
        self._client = client
        self._turn = asyncio.Lock()
        self._answers: dict[str, Answer] = {}
        self._notice = ""

    async def answer(self, name: str, form: Form, *, is_sent: bool) -> Answer | None:
        """Returns the answer to a form, or None if there is no such action. Raises `ClientError`."""
        # Not at the top: the first screen does not wait for the commands.
        from souverix.console.forms.submission import Submission
        from souverix.console.resources.actions import action_named

        action = ACTIONS.get(name) or action_named(name)
        if action is None:
            return None
        form_id = (is_sent and form.get("form_id")) or secrets.token_hex(16)
        # Who goes back in the browser sends other values under the same id.
        key = hashlib.sha256(repr((name, form_id, sorted(form.items()))).encode()).hexdigest()
        async with self._turn:
            answer = self._answers.get(key)
            if answer is None:
                submission = Submission(self._client, action, {**form, "form_id": form_id})
                answer = await submission.answer(is_sent=is_sent)
            if answer.notice:
                # A result can have a secret, which is not kept.
                repeated = Answer(
                    None, form["back"], "This was done already. Its result is shown only once."
                )
                self._answers[key] = repeated if action.result else answer
                self._notice = answer.notice if answer.address else ""
            if len(self._answers) > MAX_ANSWERS:
                del self._answers[next(iter(self._answers))]
            return answer

    def take_notice(self) -> str:
        """Returns what the last form has done, once."""
        notice, self._notice = self._notice, ""
        return notice
