"""Processes a user's form submissions one at a time, and deduplicates repeated submissions."""

import asyncio
import hashlib
import secrets
from collections import defaultdict
from collections.abc import Iterable, Mapping

from starlette.requests import Request

from souverix.client import AsyncClient
from souverix.console.catalog import ACTIONS, EDITOR_TITLES
from souverix.console.forms.action import Form, FormResponse

# Imported lazily, so that the overview page does not have to wait for the CLI commands to load.
lazy from souverix.console.forms.submission import FormSubmission
lazy from souverix.console.resources.actions import build_resource_action
lazy from souverix.console.resources.policy_editor import PolicyEditor

#: Number of responses cached to handle double clicks and reloads. The controller deduplicates older submissions by
#: request ID.
MAX_CACHED_RESPONSES = 16

#: Size limits for ordinary forms. The longest expected field is a return URL that contains a long filter.
MAX_FIELDS = 16
MAX_FIELD_BYTES = 16 * 1024


async def read_form(request: Request) -> Mapping[str, object]:
    """Parses a submitted form, enforcing `MAX_FIELDS` and `MAX_FIELD_BYTES`."""
    return await request.form(max_files=0, max_fields=MAX_FIELDS, max_part_size=MAX_FIELD_BYTES)


def parse_form(items: Iterable[tuple[str, object]]) -> dict[str, str]:
    """Converts query or body parameters to a form, joining the values of a repeated field with newlines."""
    values = defaultdict(list)
    for name, value in items:
        values[name].append(str(value).replace("\r\n", "\n"))
    return {name: "\n".join(filter(None, lines)) for name, lines in values.items()}


class FormHandler:
    """Handles one user's forms. `client` carries that user's credentials."""

    def __init__(self, client: AsyncClient) -> None:
        self._client = client
        self._lock = asyncio.Lock()
        self._responses: dict[str, FormResponse] = {}
        self._notice = ""

    async def handle(self, name: str, form: Form, *, is_submitted: bool) -> FormResponse | None:
        """Previews or executes the action `name`, and returns the response, or None if the action does not exist.

        Raises:
            ClientError: If the form's targets are invalid or cannot be read.
        """
        action = ACTIONS.get(name) or build_resource_action(name)
        if action is None and name not in EDITOR_TITLES:
            return None
        form_id = (is_submitted and form.get("form_id")) or secrets.token_hex(16)
        # The key includes the values, because the browser's Back button lets a user reuse a form ID with new input.
        key = hashlib.sha256(repr((name, form_id, sorted(form.items()))).encode()).hexdigest()
        async with self._lock:
            response = self._responses.get(key)
            if response is None:
                form = {**form, "form_id": form_id}
                if action and action.customize:
                    action = await action.customize(self._client, action, form)
                submission = (
                    FormSubmission(self._client, action, form) if action else PolicyEditor(self._client, name, form)
                )
                response = await submission.handle(is_submitted=is_submitted)
            if response.notice:
                # A result panel can contain a secret, so cache a redirect instead.
                duplicate_response = FormResponse(
                    None, form["back"], "This form was already submitted. Its result is shown only once."
                )
                self._responses[key] = duplicate_response if action and action.result else response
                self._notice = response.notice if response.url else ""
            if len(self._responses) > MAX_CACHED_RESPONSES:
                del self._responses[next(iter(self._responses))]
            return response

    def pop_notice(self) -> str:
        """Returns and clears the success message from the last submission."""
        notice, self._notice = self._notice, ""
        return notice
