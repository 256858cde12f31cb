"""The form that creates or edits a policy as YAML.

The form keeps three guarantees:

- It writes only the policy that it was opened for, or a new policy in the domain that it was opened for.
- It writes only after the user has confirmed the diff and the plan for the same content and etag.
- Every response except a successful write returns the user's edits. A concurrent edit is merged into them, based on
  the hidden field `before`, which holds the policy as the user last saw it.
"""

import asyncio
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any

from google.protobuf.field_mask_pb2 import FieldMask

from souverix.cli import options
from souverix.cli.commands.declarations import get_owner
from souverix.cli.commands.fleet.policies import POLICIES, format_ownership_warning
from souverix.cli.commands.fleet.strategy import parse_wave
from souverix.client import ApiError, AsyncClient, BadInput, ClientError, StatusCode, audit_reason
from souverix.client.errors import ETAG_MISMATCH
from souverix.console.catalog import EDITOR_TITLES
from souverix.console.display import suggest_filter_field
from souverix.console.forms import messages
from souverix.console.forms.action import AcceptedWrite, Form, FormOutcome, FormResponse, split_lines
from souverix.console.forms.submission import compute_digest, get_created_resource_url
from souverix.console.pages.policy_preview import load_preview
from souverix.console.resources.policy_yaml import (
    MAX_PROBLEMS,
    MAX_TEXT_BYTES,
    InvalidDocument,
    PolicySource,
    Problem,
    check_name_segments,
    diff_texts,
    export_policy,
    format_document,
)
from souverix.console.resources.versions import list_known_versions
from souverix.console.view import PageView
from souverix.manual_changes import OWNER_LABEL
from souverix.three_way_merge import merge_documents
from souverix.v1 import policy_pb2

#: The server numbers at most this many lines.
MAX_NUMBERED_LINES = 5000

_STARTER = """\
policy:
  name: domains/{domain}/policies/NAME
  spec:
    # tags: [canary]  # Default: all nodes.
    components:
      app:
        targetVersion: "1.0"
        # configuration:
        #   logLevel: info
    strategy:  # Omit to update all nodes at once.
      maxUnavailable: 10
      soakTime: 60s
      waves:
      - name: canary
        percent: 10
"""


@dataclass
class _Review:
    """The errors, or the diff and the plan, that the page shows for the user's text."""

    alerts: list[str] = field(default_factory=list)
    problems: list[Problem] = field(default_factory=list)
    warnings: list[str] = field(default_factory=list)
    #: The lines of a unified diff against the stored policy.
    diff: Sequence[str] = ()
    #: The values for the plan's template.
    plan: Mapping[str, Any] = field(default_factory=dict)
    #: The digest that confirms this review, or empty if the policy cannot be saved.
    previewed: str = ""


class PolicyEditor:
    """One request for an action in `EDITOR_TITLES`. Raises `BadInput` if the form does not identify its target."""

    def __init__(self, client: AsyncClient, action: str, form: Form) -> None:
        self._client = client
        self._title = EDITOR_TITLES[action]
        self._form = dict.fromkeys(("name", "domain", "etag", "before", "reason"), "") | dict(form)
        self._name, self._domain = "", self._form["domain"]
        if action == "edit-policy":
            self._name = options.full_name(POLICIES.names, self._form["name"])
            self._domain = self._name.split("/")[1]
        elif self._form["name"] or not self._domain:
            raise BadInput("the URL does not identify which resources to change")
        check_name_segments(self._domain, form.get("id", ""))
        # Browsers drop a text area's leading newline, which would shift the line numbers.
        self._text = form.get("document", "").lstrip("\n")
        self._source: PolicySource | None = None
        self._review = _Review()

    async def handle(self, *, is_submitted: bool) -> FormResponse:
        """Returns the editor with errors or a plan, or saves the policy if `is_submitted` and the plan is confirmed.

        Raises:
            ClientError: If the editor cannot be opened. Once it has a text, errors are shown next to the text.
        """
        if "document" not in self._form:
            await self._open()
            if "version" not in self._form:  # Only a suggested fix is previewed at once.
                return await self._show()
        try:
            return await self._submit(is_submitted=is_submitted) or await self._show()
        except InvalidDocument as error:
            self._review.problems += error.problems
        except ClientError as error:
            self._report(error)
        return await self._show()

    async def _open(self) -> None:
        if self._name:
            policy = (await self._client.call(policy_pb2.GetPolicyRequest(name=self._name))).policy
            self._set_base(policy)
        elif policy_id := self._form.get("id"):
            policy = policy_pb2.Policy(name=f"domains/{self._domain}/policies/{policy_id}")
        else:
            self._text = _STARTER.format(domain=self._domain)
            return
        _apply_suggested_fix(policy.spec, self._form)
        self._text = format_document(export_policy(policy))

    def _set_base(self, policy: policy_pb2.Policy) -> None:
        if unknown_paths := POLICIES.find_unknown(policy):
            raise POLICIES.build_too_new_error("edit", policy.name, unknown_paths)
        self._form |= {"etag": policy.etag, "before": format_document(export_policy(policy))}

    async def _submit(self, *, is_submitted: bool) -> FormResponse | None:
        """Reviews the text, and saves it if the user has confirmed the same review. Returns None if it is not saved."""
        review, source = self._review, await self._parse()
        current = await self._fetch_current()
        if current is not None:
            if self._form["before"] and self._form["etag"] != current.etag:
                source = await self._merge(source, current)
            self._set_base(current)
        _keep_owner(source, current)
        stored_text = "" if current is None else self._form["before"]
        new_text = await asyncio.to_thread(format_document, source.document)
        review.diff = await asyncio.to_thread(diff_texts, stored_text, new_text)
        if not review.diff:
            review.alerts = ["No changes to save. The stored policy already has this content."]
            return None
        await self._preview(source.policy, current)
        confirmed = self._form.get("previewed") if is_submitted else ""
        if confirmed == review.previewed:
            return await self._save(source.policy, current)
        if confirmed and not review.alerts:
            review.alerts.append(messages.PREVIEW_CHANGED)
        return None

    async def _parse(self) -> PolicySource:
        """Parses the text, and checks that it declares the form's target. Raises `InvalidDocument`."""
        source = self._source = await asyncio.to_thread(PolicySource, self._text)
        name, line = source.policy.name, source.find_line("policy.name")
        if self._name and name != self._name:
            raise InvalidDocument(Problem(line, f"the name must remain {self._name}"))
        if name.split("/")[1] != self._domain:
            raise InvalidDocument(Problem(line, f"the policy must be in domain {self._domain}"))
        return source

    async def _fetch_current(self) -> policy_pb2.Policy | None:
        """Returns the stored policy, or None if saving creates the policy."""
        if not self._name:
            return None
        try:
            return (await self._client.call(policy_pb2.GetPolicyRequest(name=self._name))).policy
        except ApiError as error:
            if error.code is not StatusCode.NOT_FOUND:
                raise
        self._review.alerts.append("This policy was deleted while you were editing. Saving creates it again.")
        return None

    async def _merge(self, ours: PolicySource, current: policy_pb2.Policy) -> PolicySource:
        """Merges a concurrent edit into the text, and marks the fields that both users changed."""
        base = await asyncio.to_thread(PolicySource, self._form["before"])
        document, overlaps = merge_documents(base.document, ours.document, export_policy(current))
        self._text = await asyncio.to_thread(format_document, document)
        merged, author = await self._parse(), current.update_principal or "Another user"
        self._review.alerts.append(
            f"{author} changed this policy while you were editing. Your changes have not been "
            "saved yet. Review the merged policy and save again."
        )
        self._review.problems += [
            Problem(merged.find_line(path), f"{author} also changed {path}; saving overwrites it")
            for path in map(".".join, overlaps[:MAX_PROBLEMS])
        ]
        if overlaps[MAX_PROBLEMS:]:
            self._review.problems.append(Problem(0, "you both changed more fields; check the diff"))
        return merged

    async def _preview(self, policy: policy_pb2.Policy, current: policy_pb2.Policy | None) -> None:
        review, outcome = self._review, await self._write(policy, current)
        try:
            outcome.plan = await self._client.call(
                policy_pb2.PreviewPolicyRequest(name=policy.name, spec=policy.spec, thorough=True)
            )
        except ApiError as error:  # As in `apply`, a valid write does not depend on its plan.
            outcome.node_count = None
            review.warnings.append(f"The plan is unknown. {messages.format_error(None, error)}")
        if warning := format_ownership_warning(policy):
            review.warnings.append(messages.format_message(None, warning))
        review.warnings += outcome.conflict_notices
        review.plan = await load_preview(self._client, outcome)
        review.previewed = compute_digest(
            export_policy(policy), self._form["etag"], current is None, outcome.node_count, outcome.conflict_notices
        )

    async def _save(self, policy: policy_pb2.Policy, current: policy_pb2.Policy | None) -> FormResponse:
        request_id = compute_digest(self._form["form_id"], self._review.previewed)[:32]
        outcome = await self._write(policy, current, request_id)
        notice = f"The policy was {'created' if current is None else 'saved'}."
        return FormResponse(
            url=get_created_resource_url(outcome) or self._form["back"],
            notice=notice + messages.format_caveats(outcome),
        )

    async def _write(
        self, policy: policy_pb2.Policy, current: policy_pb2.Policy | None, request_id: str = ""
    ) -> FormOutcome:
        """Creates the policy, or replaces the spec of `current`. Without a `request_id`, this is a dry run."""
        request: Any
        if current is None:
            request = POLICIES.build_create_request(policy)
        else:
            request = policy_pb2.UpdatePolicyRequest(
                policy=policy_pb2.Policy(name=current.name, etag=current.etag, spec=policy.spec),
                update_mask=FieldMask(paths=["spec"]),
            )
        request.request_id, request.validate_only = request_id, not request_id
        with audit_reason(self._form["reason"], "console"):
            reply = await self._client.call(request)
        return FormOutcome(self._form, bool(request_id), [AcceptedWrite(request, reply)])

    def _report(self, error: ClientError) -> None:
        """Shows an error at the line that caused it, or else above the editor."""
        review = self._review
        review.previewed = ""
        if self._source and (path := _find_error_path(error)):
            message = suggest_filter_field(error.message)
            review.problems.append(Problem(self._source.find_line(path), message))
        elif isinstance(error, ApiError) and error.reason == ETAG_MISMATCH:
            review.alerts.append("The policy has just changed. Preview again to merge your edits.")
        else:
            review.alerts.append(messages.format_error(None, error))

    async def _show(self) -> FormResponse:
        versions: Mapping[str, Sequence[str]] = {}
        with suppress(ClientError):
            versions = await list_known_versions(self._client)
        values = {
            **self._review.plan,
            "form": self._form,
            "sheet": self._review,
            "document": self._text,
            "line_count": min(self._text.count("\n") + 1, MAX_NUMBERED_LINES),
            "max_bytes": MAX_TEXT_BYTES,
            "domain": self._domain,
            "policy_id": self._name.rpartition("/")[2],
            "versions": versions,
        }
        return FormResponse(PageView("policy-editor", self._title, values, self._domain, is_live=False))


def _apply_suggested_fix(spec: policy_pb2.PolicySpec, query: Form) -> None:
    """Applies the parameters of an attention item's "Roll out the fix" link. Raises `BadInput`."""
    for line in split_lines(query.get("version", "")):
        component, _, version = line.partition("=")
        spec.components[component].target_version = version
    spec.tags.extend(split_lines(query.get("node-tag", "")))
    if waves := split_lines(query.get("wave", "")):
        del spec.strategy.waves[:]
        spec.strategy.waves.extend(map(parse_wave, waves))
    try:
        spec.priority = int(query.get("priority", spec.priority))
    except ValueError as error:
        raise BadInput("the priority must be a 32-bit integer") from error


def _keep_owner(source: PolicySource, current: policy_pb2.Policy | None) -> None:
    """Restores the owner label, which `export` omits. Raises `InvalidDocument` if the text sets another owner."""
    owner = get_owner(current)
    if get_owner(source.policy) not in ("", owner):
        line = source.find_line(f"policy.spec.labels.{OWNER_LABEL}")
        raise InvalidDocument(Problem(line, f"the editor cannot change the label {OWNER_LABEL}"))
    if owner:
        source.policy.spec.labels[OWNER_LABEL] = owner


def _find_error_path(error: ClientError) -> str:
    """Returns the document path of the field that the controller rejected, or an empty string."""
    if not isinstance(error, ApiError):
        return ""
    path = error.metadata.get("field", "").removeprefix("policy.")
    if error.code is StatusCode.ALREADY_EXISTS or path in ("policy_id", "name"):
        return "policy.name"
    return f"policy.{path}" if path.startswith("spec") else ""
