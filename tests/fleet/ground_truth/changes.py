"""Names the cause of every version that an updater installs. `tests.support.causes` has the rule."""

import time
from collections.abc import Iterable
from typing import NamedTuple

from tests.fleet.ground_truth.claims import COMPONENT, FalseClaim
from tests.fleet.ground_truth.rollout_claims import POLICY
from tests.fleet.ground_truth.truth import Truth
from tests.support.causes import Causes, Decision, UncausedChange

FIELD = f"{COMPONENT}.version"


class _Update(NamedTuple):
    version: str
    start_s: float


class ChangeChecker:
    """Records the decisions of operators, and compares the changes of the nodes with them.

    The nodes `node_ids` start with the first release, `version`.
    """

    def __init__(self, truth: Truth, node_ids: Iterable[str], version: str) -> None:
        self._truth, self._causes = truth, Causes()
        self._versions = dict.fromkeys(node_ids, version)
        self._last_updates: dict[str, _Update] = {}
        self._violations: list[str] = []
        self._releases, self._versions_before_revocation = set[str](), set[str]()
        #: The newest release that the root is certain to know. A restore resets it.
        self.known_release = self._causes.record_write(f"release {version}", POLICY, {FIELD: version})
        for node_id in self._versions:
            self._causes.record_content(node_id, {FIELD: version})
            self._causes.use_up(node_id, COMPONENT)

    def record_release(self, version: str) -> Decision:
        """Records that the root is asked to release a version."""
        self._releases.add(version)
        return self._causes.record_write(f"release {version}", POLICY, {FIELD: version}, seen=[self.known_release])

    def record_revocation(self) -> None:
        """Records that a controller is revoked. A later change then interrupts the soak of any release so far."""
        self._versions_before_revocation = set(self._releases)

    def record_reversal(self, description: str, node_id: str = "") -> None:
        """Records a decision that can bring back an earlier release, by default on all nodes."""
        self._causes.record_reversal(description, source=POLICY, node=node_id)

    def record_manual_install(self, node_id: str, version: str) -> None:
        """Records a change behind the agent's back, which drift correction may undo."""
        self._expect(node_id, self._versions[node_id], "a repair")
        self._expect(node_id, version, "a manual installation")
        self._record_version(node_id, version)

    def record_install(self, node_id: str, version: str, *, is_rollback: bool) -> None:
        """Records that a node's updater has installed a version, or has rolled back to it."""
        if not is_rollback:
            self._last_updates[node_id] = _Update(version, time.time())
        elif (update := self._last_updates.get(node_id)) and (reason := self._explain_rollback(node_id, update)):
            self._expect(node_id, version, reason)
            self._expect(node_id, update.version, f"a retry after {reason}")
        self._record_version(node_id, version)

    def check(self) -> None:
        """Raises `FalseClaim` if a node has changed without a cause."""
        if self._violations:
            raise FalseClaim(f"cause: {self._violations[0]}")

    def _explain_rollback(self, node_id: str, update: _Update) -> str:
        """Returns why a node may roll back its last update by itself, or an empty string."""
        states = self._truth.get_states(node_id, update.start_s, time.time())
        if self._versions[node_id] != update.version or not all(state.is_healthy for state in states):
            return f"the failed update to {update.version}"
        return "a revocation, which ends soaks" if update.version in self._versions_before_revocation else ""

    def _expect(self, node_id: str, version: str, description: str) -> None:
        self._causes.record_reversal(description, source=POLICY, node=node_id, content={FIELD: version})

    def _record_version(self, node_id: str, version: str) -> None:
        self._versions[node_id] = version
        try:
            for explanation in self._causes.record_content(node_id, {FIELD: version}):
                print(explanation)
        except UncausedChange as error:
            # The updater service would treat an exception as a failed update.
            self._violations.append(str(error))
