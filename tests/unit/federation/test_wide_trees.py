"""Compares the indexes that keep a link's cost independent of its siblings with a scan of the whole log."""

from hypothesis import given
from hypothesis import strategies as st

from controller.sync.scheduler import find_affected_children
from federation.events.codec import stream_from_message
from federation.events.identifiers import StreamId
from federation.rules.authority import AuthorityTable
from federation.sync.acknowledgement import Acknowledgements
from federation.sync.link_scope import LinkScope
from federation.sync.outbox import SPARSE_COMMITS_PER_BATCH, Outbox
from federation.sync.settings import PeerRole
from souverix.v1.authority_pb2 import AuthorityRecord
from tests.support.fakes.memory_controller import ROOT, MemoryController, root_controller
from tests.unit.federation.session_wire import write_node

PARENTS = {"group": ROOT, "a": "group", "a-site": "a", "b": "group", "c": ROOT}
CHILDREN = ("a", "b", "c")
DOMAINS = (ROOT, *PARENTS, "unknown")


def build_root() -> MemoryController:
    root = root_controller()
    for domain, parent in PARENTS.items():
        root.declare(domain, parent)
    return root


def build_scope(root: MemoryController, child: str) -> LinkScope:
    return LinkScope(root.state, ROOT, root.name, PeerRole.CHILD, f"{child}-control", child)


class Link:
    """The sending side of the root's link to the child `a`."""

    def __init__(self, root: MemoryController, max_deferred_bytes: int = 1 << 20) -> None:
        self.root, self.scope = root, build_scope(root, "a")
        self.outbox = Outbox(root.state, self.scope.is_sent, 0, max_deferred_bytes, None, self.scope.get_branch)
        self.acks = Acknowledgements(root.state, ROOT, self.scope, self.outbox, stores_blobs=False)
        self.delivered: dict[StreamId, int] = {}
        self.read_offsets: list[int] = []
        self.outbox.reposition()

    def read(self) -> None:
        if (request := self.outbox.next_read()) is not None:
            self.read_offsets.append(request.first_offset)
            self.outbox.add_commits(request, [self.root.commits[request.first_offset]])

    def send(self) -> None:
        while (batches_frame := self.outbox.next_frame(0)) is not None:
            for batch in batches_frame.frame.batches.batches:
                stream = stream_from_message(batch.stream)
                assert batch.first_sequence == self.delivered.get(stream, 0) + 1
                self.delivered[stream] = batch.signature.sequence

    def drain(self) -> None:
        while not self.outbox.is_drained:
            self.read()
            self.send()


ACTIONS = ("node", "policy", "sibling burst", "read", "send", "acknowledge", "drain")


@given(
    st.lists(st.tuples(st.sampled_from(ACTIONS), st.sampled_from(DOMAINS[:-1])), max_size=16),
    st.sampled_from([1, 1 << 20]),
)
def test_outbox_sends_the_same_events_as_a_full_scan(steps: list[tuple[str, str]], max_deferred_bytes: int) -> None:
    root = build_root()
    link = Link(root, max_deferred_bytes)
    for action, domain in [*steps, ("drain", ROOT)]:
        if action == "node":
            write_node(root, domain)
        elif action == "policy":
            root.write_policy(domain, "v1")
        elif action == "sibling burst":
            for _ in range(3 * SPARSE_COMMITS_PER_BATCH):
                write_node(root, "b")
        elif action == "acknowledge":
            for stream, sequence in link.delivered.items():
                link.acks.record_received(stream, sequence)
        else:
            getattr(link, action)()

        streams = filter(link.scope.is_sent, root.state.streams)
        expected = {stream: root.state.received(stream) for stream in streams}
        assert link.outbox.is_drained == (link.delivered == expected)
        assert link.acks.all_acknowledged == (link.acks.acked == link.outbox.sent)
        assert link.acks.debt(0).events == sum(expected.values()) - sum(link.acks.acked.values())


def test_commits_of_siblings_are_not_read() -> None:
    root = build_root()
    link = Link(root)
    link.drain()
    link.read_offsets.clear()
    needed_offsets = []
    for domain in (ROOT, "a"):
        needed_offsets.append(root.state.next_offset)
        root.write_policy(domain, "v1")
        for _ in range(2 * SPARSE_COMMITS_PER_BATCH):
            root.write_policy("b", "v1")

    link.drain()

    assert link.read_offsets == needed_offsets


@given(st.lists(st.sampled_from(DOMAINS), max_size=6), st.sets(st.sampled_from(list(PARENTS))))
def test_indexed_streams_and_children_match_a_full_scan(written_domains: list[str], retired_domains: set[str]) -> None:
    root = build_root()
    state = root.state
    for domain in written_domains:
        write_node(root, domain)
    for domain in retired_domains:
        state.authority.retire(domain)
    scopes = {child: build_scope(root, child) for child in CHILDREN}

    for scope in scopes.values():
        shared_streams = [stream for stream in state.streams if scope.is_shared(stream.domain)]
        assert list(scope.get_shared_streams()) == shared_streams
    for stream in state.streams:
        children = {child for child, scope in scopes.items() if scope.is_shared(stream.domain)}
        assert find_affected_children(state.authority, [stream], CHILDREN) == children


CONTROLLERS = ("", "first", "second", "third")


def query_tree(table: AuthorityTable) -> list[object]:
    return [
        *map(table.get_path, DOMAINS),
        *map(table.get_term, DOMAINS),
        *map(table.controllers_on_path, DOMAINS),
        *map(table.list_subtree, DOMAINS),
        *(set(table.get_branch(domain)) for domain in DOMAINS),
        *map(table.find_domains_represented_by, CONTROLLERS),
        *map(table.find_domain_served_by, CONTROLLERS),
    ]


@given(st.permutations([ROOT, *PARENTS]), st.sampled_from(DOMAINS), st.data())
def test_cached_tree_equals_a_rebuilt_tree(domains: list[str], retired_domain: str, data: st.DataObject) -> None:
    cached, records = AuthorityTable(), []
    cached.retire(retired_domain)
    for domain in domains:
        parent, controller = PARENTS.get(domain), data.draw(st.sampled_from(CONTROLLERS))
        records.append(AuthorityRecord(domain=domain, parent=parent, controller=controller, term=1))
        cached.put(records[-1])
        rebuilt = AuthorityTable()
        rebuilt.retire(retired_domain)
        for record in records:
            rebuilt.put(record)

        assert query_tree(cached) == query_tree(rebuilt)


def test_new_domain_keeps_the_cached_branches_of_its_siblings() -> None:
    root = build_root()
    branch = root.state.authority.get_branch("a")

    root.declare("d", "group")

    assert root.state.authority.get_branch("a") is branch
