"""Tests that each event type is declared once, by the `aspect` option in event.proto."""

import re
import shutil
import tomllib
from collections.abc import Iterable
from pathlib import Path

import pytest

import hatch_build
from controller.auth.roles import Role
from controller.readmodel.store.store import digest_merge_rules
from controller.replica.pruning_worker import REPORTED_ASPECTS
from controller.rpc.admission.table import CHECKS, RULES
from federation.errors import NotFound
from federation.events.aspects import DECLARED, JOB, POLICY
from federation.events.chain import PRUNABLE_LANES
from federation.events.codec import ASPECTS, STRATEGY_ASPECTS, aspect_by_name
from federation.events.identifiers import Aspect, Key, Lane
from federation.rules.acceptance import BATCH_DECISION_ASPECTS, GRANTING_ASPECTS
from federation.rules.restrictions import INVALIDATING_ASPECTS
from federation.state.applied import TRANSITION_ASPECTS
from federation.state.deletions import VALUE_ASPECTS
from federation.state.fast_path import CORE_ASPECTS
from federation.state.state import ACCUMULATING_ASPECTS
from federation.writes.placement import MOVED_ASPECTS
from federation.writes.proposal import CLOSING_ASPECTS
from souverix.internal.v1 import aspect_pb2
from souverix.v1 import policy_pb2
from tests.support.fakes.memory_controller import ROOT, MemoryController

REPOSITORY = Path(hatch_build.__file__).parent
RELEASED = tomllib.loads(Path(__file__).with_name("released_aspects.toml").read_text())
RELEASED_NAMES = {name for names in RELEASED["tables"].values() for name in names}


def with_deletion(deletion: aspect_pb2.Deletion) -> list[Aspect]:
    return [aspect for aspect in DECLARED if aspect.options.deletion == deletion]


def test_every_aspect_has_all_required_declarations() -> None:
    for aspect in DECLARED:
        options = aspect.options
        assert all((options.lane, options.backlog, options.merge, options.owner)), aspect
        assert options.urgency, aspect
        if aspect.lane is Lane.CONTROL:
            assert options.urgency != aspect_pb2.URGENCY_DEFERRED, aspect
        assert bool(options.deletion) == (aspect in STRATEGY_ASPECTS), aspect
        assert bool(options.retention) == (aspect.lane in PRUNABLE_LANES), aspect
        assert bool(options.write.role) == options.HasField("write"), aspect
        assert all(options.write.autonomy), aspect


def test_only_an_aspect_with_a_write_rule_has_checks() -> None:
    assert CHECKS.keys() <= RULES.keys()


def test_build_rejects_an_undeclared_aspect(tmp_path: Path) -> None:
    shutil.copytree(REPOSITORY / "proto", tmp_path / "proto")
    event = tmp_path / "proto/souverix/internal/v1/event.proto"
    event.write_text(event.read_text().replace("oneof body {", "oneof body {\n Existence novelty = 1023;"))
    with pytest.raises(RuntimeError, match=r"Event\.novelty has no option"):
        hatch_build.generate(tmp_path)


def test_rules_of_released_aspects_are_unchanged() -> None:
    tables: dict[str, Iterable[Aspect]] = {
        **{
            f"{lane.name.lower()}_lane": [aspect for aspect in ASPECTS.values() if aspect.lane is lane] for lane in Lane
        },
        "contested": [aspect for aspect in DECLARED if aspect.contested],
        "by_strategy": STRATEGY_ASPECTS,
        "deleted_with_their_subject": VALUE_ASPECTS,
        "automatic": with_deletion(aspect_pb2.DELETION_CONFLICTS_WITH_CLIENTS),
        "deletion_wins": with_deletion(aspect_pb2.DELETION_WINS),
        "moved": MOVED_ASPECTS,
        "reports": REPORTED_ASPECTS,
        "transitions": TRANSITION_ASPECTS,
        "granting": GRANTING_ASPECTS,
        "about_a_controller": BATCH_DECISION_ASPECTS,
        "bounding": INVALIDATING_ASPECTS,
        "accumulating": ACCUMULATING_ASPECTS,
        "closing": CLOSING_ASPECTS,
        "core": CORE_ASPECTS,
        "by_operators": [rule for rule in RULES if RULES[rule].role is Role.OPERATOR],
        "by_domain_admins": [rule for rule in RULES if RULES[rule].role is Role.DOMAIN_ADMIN],
    }
    found = {name: sorted(RELEASED_NAMES & set(table)) for name, table in tables.items()}
    assert found == RELEASED["tables"]
    assert digest_merge_rules(ASPECTS[name] for name in RELEASED_NAMES) == RELEASED["meaning"]


def test_an_aspect_reads_its_value(root: MemoryController) -> None:
    key, spec = Key(ROOT, "policies/p", POLICY), policy_pb2.PolicySpec(version="1")
    assert POLICY.read(root.state, ROOT, "policies/p") is key.read(root.state) is None
    with pytest.raises(NotFound, match="policy of policies/p not found"):
        POLICY.require(root.state, ROOT, "policies/p")
    root.submit(lambda proposal: proposal.write(*key, spec, principal="user:a"))
    assert POLICY.read(root.state, ROOT, "policies/p") == key.require(root.state) == spec
    [write] = root.state.siblings(key)
    assert write.body_as(POLICY) == spec
    with pytest.raises(TypeError, match="cannot read a policy write as job"):
        write.body_as(JOB)


def test_an_aspect_of_a_later_release_keeps_its_name_and_has_no_conflicts() -> None:
    assert aspect_by_name("policy") is POLICY
    novelty = aspect_by_name("novelty")
    assert (novelty, novelty.contested) == ("novelty", False)


def test_no_aspect_is_compared_with_a_string() -> None:
    """mypy allows that, because an aspect is a string."""
    compared = re.compile(r"""\baspect (==|!=|in|not in) [({\[]?["']""")
    files = (
        path
        for package in ("controller", "federation", "souverix")
        for path in REPOSITORY.joinpath(package).rglob("*.py")
    )
    assert [path for path in files if compared.search(path.read_text())] == []
