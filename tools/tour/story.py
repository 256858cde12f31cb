"""The steps of the tour in their order, with their results and durations."""

from __future__ import annotations

import time
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass

import grpc

from souverix.client import ApiError
from tools.lab.display import duration
from tools.tour.airgap import cross_the_gap
from tools.tour.command import command_from_global
from tools.tour.partition import partition_zone, write_on_both_sides
from tools.tour.reconciliation import heal_and_converge
from tools.tour.rolling_out import roll_out
from tools.tour.stage import StepFailed, TourEnvironment
from tools.tour.start import start
from tools.tour.takeover import kill_the_leader


@dataclass(frozen=True, slots=True)
class Step:
    """One step. `play` returns a summary in one sentence."""

    title: str
    about: str
    play: Callable[[TourEnvironment], Awaitable[str]]


@dataclass(frozen=True, slots=True)
class Outcome:
    """The result of a step."""

    number: int
    title: str
    ok: bool
    summary: str
    took_s: float


async def _partition_and_heal(stage: TourEnvironment) -> str:
    await partition_zone(stage)
    await write_on_both_sides(stage)
    return await heal_and_converge(stage)


STEPS: Sequence[Step] = (
    Step(
        "Start",
        "Start a root, two regions, two edge zones and an air-gapped island, each with its own event log.",
        start,
    ),
    Step(
        "Command",
        "A command travels from global to the agent on this host, and its result travels back.",
        command_from_global,
    ),
    Step(
        "Partition",
        "A zone is disconnected and keeps working. Both sides change one policy, and converge after reconnecting.",
        _partition_and_heal,
    ),
    Step(
        "Failover",
        "The leader of region-a is killed while clients are writing. The standby replica takes over.",
        kill_the_leader,
    ),
    Step(
        "Rollout",
        "A bad version stops at the canary. A disconnected zone finishes the next version on its own.",
        roll_out,
    ),
    Step(
        "Air gap", "A command reaches the island in one signed file, and its result returns in another.", cross_the_gap
    ),
)


async def run_steps(stage: TourEnvironment, steps: int = len(STEPS)) -> list[Outcome]:
    """Runs the first `steps` steps until one fails."""
    outcomes = []
    for number, step in enumerate(STEPS[:steps], 1):
        stage.display.step(number, step.title, step.about)
        began_s = time.monotonic()
        try:
            summary, ok = await step.play(stage), True
        except StepFailed as error:
            summary, ok = str(error), False
        except ApiError as error:
            method = error.method.rpartition(".")[2]
            summary = f"{method} at {error.address}: {error.code.name}: {error.message}"
            ok = False
        except grpc.RpcError as error:
            summary, ok = f"RPC failed: {error}", False
        outcomes.append(Outcome(number, step.title, ok, summary, time.monotonic() - began_s))
        if not ok:
            stage.display.failed("\n".join([summary, *stage.recent_log_errors()]))
            break
    return outcomes


def show_summary(stage: TourEnvironment, outcomes: Sequence[Outcome]) -> None:
    """Prints one line for each step."""
    stage.display.blank()
    rows = [
        (
            str(outcome.number),
            outcome.title,
            "ok" if outcome.ok else "failed",
            duration(outcome.took_s),
            outcome.summary.splitlines()[0],
        )
        for outcome in outcomes
    ]
    rows += [
        (str(number), step.title, "skipped", "", "") for number, step in enumerate(STEPS, 1) if number > len(outcomes)
    ]
    total_s = sum(outcome.took_s for outcome in outcomes)
    rows.append(("", "Total", "", duration(total_s), ""))
    stage.display.table(("", "STEP", "", "TIME", "RESULT"), rows)


def succeeded(outcomes: Sequence[Outcome], steps: int = len(STEPS)) -> bool:
    """Whether the first `steps` steps were run and succeeded."""
    return len(outcomes) == steps and all(outcome.ok for outcome in outcomes)
