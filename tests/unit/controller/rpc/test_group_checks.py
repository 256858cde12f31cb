"""Joining a redundancy group needs the operator role in every domain that has a member."""

from collections.abc import AsyncIterator, Callable
from pathlib import Path
from typing import Any

import pytest
from google.protobuf.message import Message

from controller.config.sections import AccessSection
from controller.fleet.enrollment.hardware import ENTRIES
from controller.replica.journal import CommitResult
from federation.events.aspects import ENDORSEMENT_KEY, EXISTENCE, NODE_SPEC
from federation.events.identifiers import Aspect
from federation.writes.proposal import Proposal
from souverix.internal.v1.records_pb2 import Existence
from souverix.v1.endorsement_pb2 import EndorsementKeySpec
from souverix.v1.node_pb2 import NodeSpec
from tests.unit.cli.scripted import ctl
from tests.unit.controller.harness import Controller
from tests.unit.controller.single_controllers import serve_root

DENIAL = "redundancy group oslo has members in another domain"


async def run(at: Controller, line: str, user: str = "admin") -> str:
    """Runs a command, and returns its error message, which is empty if it has succeeded."""
    result = await ctl(*line.split(), "--server", at.address, "--principal", f"user:{user}")
    return " ".join(f"{result.out} {result.err}".split()) if result.exit_code else ""


async def run_all(at: Controller, *lines: str, user: str = "admin") -> None:
    for line in lines:
        assert await run(at, line, user) == ""


def list_tpm(at: Controller, domain: str) -> str:
    """Returns the command that lists a TPM whose node would join the group oslo."""
    path = at.directory / "keys.csv"
    path.write_text(f"node,fingerprint,label.pair\ntpm-1,{'ab' * 32},oslo\n")
    return f"create endorsement-keys {domain} -f {path}"


@pytest.fixture
async def root(tmp_path: Path) -> AsyncIterator[Controller]:
    """East and west inherit the redundancy label, and annex has its own. Eva administers east and annex."""
    async with serve_root(tmp_path / "root", access=AccessSection("enforce", ("user:admin",))) as root:
        await run_all(
            root,
            "set domain global --redundancy-label pair",
            "create domain east --parent global",
            "create domain west --parent global",
            "create domain annex --parent east --redundancy-label pair",
            "create role-binding east --role domain-admin --member user:eva",
        )
        yield root


@pytest.mark.parametrize(
    ("preparation", "join"),
    [
        ("create node e1 --domain east --label pair=bergen", "create node e2 --domain east --label pair=oslo"),
        ("create node e1 --domain east", "label node e1 pair=oslo"),
        ("create node e1 --domain annex --label pair=oslo", "set placement e1 --domain east"),
        ("create node e1 --domain annex --label pair=oslo", "set domain annex --unset redundancy-label"),
        ("create node e1 --domain east", "{list_in_east}"),
        ("{list_in_annex}", "set domain annex --unset redundancy-label"),
    ],
)
async def test_every_way_into_a_siblings_group_needs_a_role_there(
    root: Controller, preparation: str, join: str
) -> None:
    commands = {f"list_in_{domain}": list_tpm(root, domain) for domain in ("east", "annex")}
    await run_all(root, "create node w1 --domain west --label pair=oslo")
    await run_all(root, preparation.format(**commands), user="eva")

    error = await run(root, join.format(**commands), "eva")

    assert DENIAL in error
    assert "west" not in error
    assert "w1" not in error
    await run_all(root, "create role-binding west --role operator --member user:eva")
    await run_all(root, join.format(**commands), user="eva")


async def test_a_listed_tpm_reserves_its_group_until_it_enrolls(root: Controller) -> None:
    await run_all(root, list_tpm(root, "west"))

    assert DENIAL in await run(root, "create node e1 --domain east --label pair=oslo", "eva")


@pytest.mark.parametrize(
    ("subject", "aspect", "spec"),
    [
        ("nodes/w1", NODE_SPEC, NodeSpec(labels={"pair": "oslo"})),
        (f"{ENTRIES}/{'ab' * 32}", ENDORSEMENT_KEY, EndorsementKeySpec(node="w1", labels={"pair": "oslo"})),
    ],
    ids=["node", "tpm"],
)
async def test_a_member_counts_in_the_commit_that_adds_it(
    root: Controller, monkeypatch: pytest.MonkeyPatch, subject: str, aspect: Aspect[Any], spec: Message
) -> None:
    journal = root.replica.journal()
    submit = journal.submit

    async def submit_after_west(decide: Callable[[Proposal], Any], *args: Any, **options: Any) -> CommitResult[Any]:
        def decide_both(proposal: Proposal) -> Any:
            proposal.write("west", subject, EXISTENCE, Existence(exists=True), principal="user:admin")
            proposal.write("west", subject, aspect, spec, principal="user:admin")
            return decide(proposal)

        return await submit(decide_both, *args, **options)

    monkeypatch.setattr(journal, "submit", submit_after_west)

    assert DENIAL in await run(root, "create node e1 --domain east --label pair=oslo", "eva")


async def test_a_write_that_joins_no_shared_group_needs_no_other_role(root: Controller) -> None:
    await run_all(root, *(f"create node {domain}-1 --domain {domain} --label pair=oslo" for domain in ("east", "west")))

    await run_all(
        root,
        "label node east-1 rack=7",
        "create node e2 --domain annex --label pair=bergen",
        "set domain annex --unset redundancy-label",
        "set placement east-1 --domain annex",
        "label node east-1 pair-",
        user="eva",
    )
