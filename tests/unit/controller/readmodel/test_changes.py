import asyncio
from contextlib import ExitStack
from functools import partial

import pytest

from controller.errors.exceptions import SlowWatcher
from controller.readmodel.changes import MAX_LAG_COMMITS, Changes
from federation.events.aspects import EXISTENCE, LIFECYCLE
from federation.events.identifiers import Key
from federation.state.applied import AppliedCommit, Topic, listens_to
from tests.support.declared_topics import check_declared_topics


async def test_watcher_gets_all_commits_after_subscribing_in_order() -> None:
    changes = Changes()
    changes.publish(AppliedCommit(0))
    with changes.subscribe() as subscription:
        for offset in (1, 2, 3):
            changes.publish(AppliedCommit(offset))
        commits = subscription.commits()
        assert [(await anext(commits)).offset for _ in range(3)] == [1, 2, 3]
        await commits.aclose()


async def test_watchers_do_not_share_a_queue() -> None:
    changes = Changes()
    with changes.subscribe() as one, changes.subscribe() as other:
        changes.publish(AppliedCommit(0))
        for subscription in (one, other):
            applied = await subscription.next(1)
            assert applied is not None
            assert applied.offset == 0


async def test_watcher_times_out_without_commits() -> None:
    changes = Changes()
    with changes.subscribe() as subscription:
        assert await subscription.next(0.01) is None


async def test_waiting_watcher_is_woken() -> None:
    changes = Changes()
    with changes.subscribe() as subscription:
        waiting = asyncio.ensure_future(subscription.next(10))
        await asyncio.sleep(0)
        changes.publish(AppliedCommit(4))
        applied = await waiting
        assert applied is not None
        assert applied.offset == 4


async def test_lagging_watcher_is_dropped_without_blocking_others() -> None:
    changes = Changes()
    with changes.subscribe() as slow, changes.subscribe() as quick:
        for offset in range(MAX_LAG_COMMITS + 1):
            changes.publish(AppliedCommit(offset))
            await quick.next(1)
        with pytest.raises(SlowWatcher):
            await slow.next(1)
        with pytest.raises(SlowWatcher):
            await anext(slow.commits())
        changes.publish(AppliedCommit(MAX_LAG_COMMITS + 1))
        assert await quick.next(1) is not None


async def test_watcher_at_the_lag_limit_loses_nothing() -> None:
    changes = Changes()
    with changes.subscribe() as subscription:
        for offset in range(MAX_LAG_COMMITS):
            changes.publish(AppliedCommit(offset))
        got = [await subscription.next(1) for _ in range(MAX_LAG_COMMITS)]
        assert [a.offset for a in got if a is not None] == list(range(MAX_LAG_COMMITS))


async def test_closed_subscription_and_listener_get_no_more_commits() -> None:
    changes = Changes()
    heard: list[int] = []
    with changes.subscribe() as subscription, changes.listen(lambda a: heard.append(a.offset)):
        changes.publish(AppliedCommit(0))
    changes.publish(AppliedCommit(1))
    assert heard == [0]
    assert await subscription.next(1) is not None
    assert await subscription.next(0.01) is None


async def test_watcher_cancellation_is_not_lost_when_it_races_with_a_commit() -> None:
    """This happens when the commit revokes the watching client's certificate."""
    changes = Changes()

    async def watch() -> None:
        with changes.subscribe() as subscription:
            while True:
                await subscription.next(60.0)

    watching = asyncio.create_task(watch())
    for _ in range(3):  # Yield until the watcher blocks, regardless of how it waits.
        await asyncio.sleep(0)
    changes.publish(AppliedCommit(1))
    asyncio.get_running_loop().call_soon(watching.cancel)
    done, _ = await asyncio.wait({watching}, timeout=5)
    assert done
    assert watching.cancelled()


async def test_next_returns_none_on_timeout() -> None:
    changes = Changes()
    with changes.subscribe() as subscription:
        assert await subscription.next(0.01) is None


EVERY_TOPIC: tuple[str, ...] = (LIFECYCLE, EXISTENCE, "artifacts/", *Topic)


@pytest.mark.parametrize(
    ("applied", "topics"),
    [
        (AppliedCommit(0), []),
        (AppliedCommit(0, [Key("zone", "nodes/a", LIFECYCLE)]), [LIFECYCLE]),
        (AppliedCommit(0, [Key("zone", "nodes/a", EXISTENCE)]), [EXISTENCE]),
        (AppliedCommit(0, [Key("zone", "artifacts/a", EXISTENCE)]), [EXISTENCE, "artifacts/", Topic.NON_NODE_KEYS]),
        (AppliedCommit(0, [Key("zone", "policies/a", EXISTENCE)]), [EXISTENCE, Topic.NON_NODE_KEYS]),
        (AppliedCommit(0, authority_changed=True), [Topic.AUTHORITY_CHANGES]),
        (AppliedCommit(0, holds_changed=True), [Topic.HOLD_CHANGES]),
    ],
)
def test_a_commit_calls_the_listeners_that_it_concerns_in_order(applied: AppliedCommit, topics: list[str]) -> None:
    changes = Changes()
    called: list[str] = []
    with ExitStack() as stack:
        stack.enter_context(changes.listen(lambda _: called.append("first")))
        for topic in EVERY_TOPIC:
            stack.enter_context(changes.listen(listens_to(topic)(partial(record_call, called, topic))))
        stack.enter_context(changes.listen(lambda _: called.append("last")))
        changes.publish(applied)
    assert called == ["first", *topics, "last"]


def record_call(called: list[str], name: str, _: AppliedCommit) -> None:
    called.append(name)


def test_a_new_listener_is_called_for_topics_that_were_published_before() -> None:
    changes = Changes()
    offsets: list[int] = []
    changes.publish(AppliedCommit(0))
    with changes.listen(lambda applied: offsets.append(applied.offset)):
        changes.publish(AppliedCommit(1))
    assert offsets == [1]


def test_fleet_tests_reject_a_listener_that_reads_an_undeclared_topic(monkeypatch: pytest.MonkeyPatch) -> None:
    @listens_to(Topic.HOLD_CHANGES)
    def on_commit(applied: AppliedCommit) -> None:
        applied.select_keys(LIFECYCLE)

    check_declared_topics(monkeypatch)
    changes = Changes()
    with changes.listen(on_commit), pytest.raises(AssertionError, match=r"on_commit reads \['lifecycle'\]"):
        changes.publish(AppliedCommit(0, holds_changed=True))
