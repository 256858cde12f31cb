"""Edits one policy and controls its rollout at an in-memory controller."""

from functools import partial
from typing import Any

from controller.fleet.revisions import decisions
from controller.fleet.revisions.decisions import RolloutId
from controller.fleet.revisions.history import PolicyHistory, read_policy_history
from controller.fleet.rollouts.controls import draft_policy_action
from souverix.v1 import policy_pb2, rollout_pb2
from tests.support.builders.components import app
from tests.support.fakes.memory_controller import MemoryController
from tools.lab.policies import write_policy

OWNER = "region"


class PolicyEditor:
    """One controller's access to the owner's policy "p"."""

    def __init__(self, controller: MemoryController) -> None:
        self.controller, self.domain = controller, controller.identity.domain

    @property
    def history(self) -> PolicyHistory:
        state = self.controller.state
        return read_policy_history(
            state, OWNER, "p", self.domain if state.authority.is_within(self.domain, OWNER) else ""
        )

    @property
    def order(self) -> list[str]:
        return [revision.id for revision in self.history.revisions]

    def ids(self, *roles: str) -> list[str]:
        return [revision.id if (revision := getattr(self.history, role)) else "" for role in roles]

    def write(self, version: str | None, **fields: Any) -> str:
        """Writes the policy, by default with a strategy. The version None deletes it."""
        fields.setdefault("strategy", {})
        spec = None if version is None else policy_pb2.PolicySpec(components=app(version), **fields)
        return self.controller.submit(
            lambda p: write_policy(p, OWNER, "p", spec, principal="user:a", unconfirmed=self.domain != OWNER)
        )

    def release(self, version: str) -> str:
        revision = self.write(version)
        self.promote(revision)
        return revision

    def promote(self, revision: str) -> None:
        self.mark(decisions.draft_promotion, revision, self.controller.now_ms)

    def fail(self, revision: str, *, abort: bool, cause: str = "failure") -> bool:
        return self.mark(
            decisions.draft_stop, revision, self.domain, cause=cause, abort=abort, reason="", principal="c", now_ms=1
        )

    def mark(self, change: Any, revision: str, *arguments: Any, **options: Any) -> bool:
        """Applies a function of `decisions`, and returns whether it had something to write."""
        draft = change(self.controller.state, RolloutId(OWNER, "p", revision), *arguments, **options)
        if draft is not None:
            (domain, subject, aspect), body = draft
            self.controller.submit(lambda p: p.write(domain, subject, aspect, body, principal="c"))
        return draft is not None

    def control(self, action: str, **fields: Any) -> str:
        request = rollout_pb2.ControlRolloutRequest(action=f"ROLLOUT_ACTION_{action}", **fields)
        user = f"user:{self.domain}"
        return self.controller.submit(
            lambda p: draft_policy_action(
                p, partial(p.write, principal=user), read_policy_history(p, OWNER, "p"), request, user, p.wall_ms
            )
        )

    def is_paused(self, revision: str) -> bool:
        return decisions.read_decisions(self.controller.state, RolloutId(OWNER, "p", revision), self.domain).is_paused

    def sync(self, other: PolicyEditor) -> None:
        self.controller.receive_from(other.controller)
        other.controller.receive_from(self.controller)
