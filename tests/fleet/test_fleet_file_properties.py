"""For any history of commits, `diff` predicts `apply`, `apply` converges, and a revert restores what it can."""

import itertools
from typing import Any

import pytest
import yaml
from hypothesis import Phase, given, settings, strategies

from souverix.cli.commands.node_batches import BatchingWriter
from souverix.cli.exit_codes import ExitCode
from souverix.client.errors import ClientError
from souverix.v1 import access_pb2, domain_pb2, graph_pb2, node_pb2, policy_pb2
from tests.fleet.fleet import Fleet
from tests.fleet.runtime import Output, simulated_hosts
from tests.support.examples import examples

#: The fields of each declared resource, by its kind and name.
Commit = dict[tuple[str, str], dict[str, Any]]

DOMAINS = {"global": "", "site": "global", "cell": "site"}
ENROLLED_NODE = ("node", "live")

#: Each of the six policies can wait for the deletion of the one before it.
MAX_DEFERRALS = 6

INVALID_RESOURCES: list[Commit] = [
    {("binding", "site/bad"): {"spec": {"role": "ROLE_VIEWER", "members": ["carol"]}}},
    {("node", "bad"): {"domain": "cell", "desiredState": {"constraints": {"maintenanceWindow": "Sunday 2-4"}}}},
    {("node", "bad"): {"domain": "missing"}},
    {("domain", "bad"): {"spec": {}}},
    {("policy", "cell/bad"): {"spec": {"strategy": {"onFailure": "ignore"}}}},
    {("relationship", "global/bad"): {"spec": {"type": "EDGE_TYPE_MEDIA", "fromNode": "live", "toNode": "missing"}}},
]


def one_of(*values: Any) -> strategies.SearchStrategy[Any]:
    return strategies.sampled_from(values)


def resource(**spec: strategies.SearchStrategy[Any]) -> strategies.SearchStrategy[dict[str, Any]]:
    return strategies.fixed_dictionaries({"spec": strategies.fixed_dictionaries(spec)})


def reference(collection: str, resource_id: str) -> strategies.SearchStrategy[str]:
    return one_of(resource_id, f"{collection}/{resource_id}")


TAGS = one_of([], ["voice"], ["voice", "lab"])
CONFIGURATIONS = one_of({"log.level": 1}, {"log": {"level": 1}}, {"log": {"level": True}}, {"log": {}})
POLICIES = resource(
    tags=TAGS,
    priority=one_of(0, 1),
    components=CONFIGURATIONS.map(lambda configuration: {"app": {"configuration": configuration}}),
)
BINDINGS = resource(role=one_of("ROLE_VIEWER", "ROLE_OPERATOR"), members=one_of(["user:a"], ["user:b", "user:a"]))


def nodes_in(domain: str) -> strategies.SearchStrategy[dict[str, Any]]:
    spec = strategies.fixed_dictionaries({"tags": TAGS})
    return strategies.fixed_dictionaries({"domain": reference("domains", domain), "spec": spec})


@strategies.composite
def valid_commits(draw: strategies.DrawFn) -> Commit:
    """Always declares the domains, because a revert could not restore a pruned one."""
    commit: Commit = {
        ("domain", domain): draw(resource(parent=reference("domains", parent), displayName=one_of("a", "b")))
        for domain, parent in DOMAINS.items()
        if parent
    }
    optional_resources = {
        ENROLLED_NODE: nodes_in("global"),
        ("node", "spare"): nodes_in("cell"),
        **{("policy", f"{domain}/{name}"): POLICIES for domain in DOMAINS for name in "ab"},
        **{("binding", f"{domain}/noc"): BINDINGS for domain in DOMAINS},
    }
    commit |= {key: draw(fields) for key, fields in optional_resources.items() if not draw(one_of(False, False, True))}
    if ("node", "spare") in commit:
        edge = resource(type=one_of("EDGE_TYPE_MEDIA"), fromNode=reference("nodes", "spare"), toNode=one_of("live"))
        commit["relationship", "global/pair"] = draw(edge)
    return commit


#: A commit, an invalid resource to add to it, and the number of the first `apply`'s write that fails.
EDITS = strategies.tuples(
    valid_commits(), one_of(*[{}] * 12, *INVALID_RESOURCES), strategies.none() | strategies.integers(0, 5)
)


class Pipeline:
    def __init__(self, fleet: Fleet) -> None:
        self._fleet, self._root, self._file = fleet, fleet.root, fleet.directory / "fleet.yaml"
        self._viewer = fleet.add_user("vera", "viewer")

    def check_out(self, commit: Commit) -> None:
        documents = ({kind: {"name": name} | fields} for (kind, name), fields in commit.items())
        self._file.write_text(yaml.safe_dump_all([{"owner": "voice"}, *documents]))

    def read(self) -> dict[str, Any]:
        """Returns the owned resources by the names that a plan uses."""
        self._fleet.advance(seconds=1)  # Nodes are listed from an index.
        api = self._root.api
        lists = {
            "domain": api.ListDomains(domain_pb2.ListDomainsRequest()).domains,
            "node": api.ListNodes(node_pb2.ListNodesRequest(read_mask={"paths": ["name", "etag", "spec"]})).nodes,
            "policy": api.ListPolicies(policy_pb2.ListPoliciesRequest()).policies,
            "relationship": api.ListRelationships(graph_pb2.ListRelationshipsRequest()).relationships,
            "role binding": api.ListRoleBindings(access_pb2.ListRoleBindingsRequest()).bindings,
        }
        return {
            f"{noun} {'/'.join(item.name.split('/')[1::2])}": (item.etag, item.spec)
            for noun, items in lists.items()
            for item in items
            if item.spec.labels.get("souverix/owner")
        }

    def apply(self, failing_write: int | None = None) -> Output:
        """Runs `diff` and `apply`, and checks that they agree."""
        diff = self._root.ctl("diff --prune -o json -f", self._file, user=self._viewer, code=None)
        before, numbers, send, failed = self.read(), itertools.count(), BatchingWriter.write, []

        def send_or_fail(writer: BatchingWriter, request: Any) -> Any:
            if next(numbers) == failing_write:
                failed.append(request)
                raise ClientError("the event log is full")
            return send(writer, request)

        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(BatchingWriter, "write", send_or_fail)
            applied = self._root.ctl("apply --prune --yes -f", self._file, code=None)
        after = self.read()
        written = {name for name in before.keys() | after.keys() if before.get(name) != after.get(name)}

        changes = [] if diff.code == ExitCode.USAGE else diff.json["changes"]
        planned = [change for change in changes if "blocker" not in change]
        assert written <= {change["resource"] for change in planned}
        if not failed:
            assert applied.code == (ExitCode.OK if diff.code == ExitCode.DIFFERENT else diff.code)
            assert written >= {change["resource"] for change in planned if "waitingFor" not in change}
        elif not type(failed[0]).__name__.startswith("Delete"):
            assert before.keys() <= after.keys()
        return applied

    def converge(self) -> int:
        """Applies the files until no prune is deferred, and checks that another `apply` writes nothing."""
        attempts = (self.apply() for _ in range(MAX_DEFERRALS + 1))
        code = next(applied.code for applied in attempts if "waiting to prune" not in applied.err)
        resources = self.read()
        repeated = self._root.ctl("apply --prune --yes -f", self._file, code=code)
        assert self.read() == resources
        assert code != ExitCode.OK or not repeated.out
        return code


def select_restorable(resources: dict[str, Any]) -> dict[str, Any]:
    return {name: spec for name, (_, spec) in resources.items() if name.startswith(("policy", "role binding"))}


# An example takes seconds, so shrinking would take minutes.
@settings(examples(percent=15), phases=[Phase.explicit, Phase.generate])
@given(first=valid_commits(), edits=strategies.lists(EDITS, min_size=2, max_size=2))
def test_diff_predicts_apply_and_a_revert_restores_policies_and_bindings(
    tmp_path_factory: pytest.TempPathFactory, first: Commit, edits: list[tuple[Commit, Commit, int | None]]
) -> None:
    directory = tmp_path_factory.mktemp("fleet")
    with pytest.MonkeyPatch.context() as patch, simulated_hosts(patch) as clock, Fleet(directory, clock) as fleet:
        fleet.init()
        fleet.add_node("live")
        pipeline = Pipeline(fleet)
        pipeline.check_out(first)
        assert pipeline.apply().code == ExitCode.OK
        original = select_restorable(pipeline.read())

        for commit, invalid_resource, failing_write in edits:
            pipeline.check_out(commit | invalid_resource)
            if failing_write is not None:
                pipeline.apply(failing_write)
            code = pipeline.converge()
            assert code != (ExitCode.OK if invalid_resource else ExitCode.USAGE)

        pipeline.check_out(first)
        code = pipeline.converge()
        restored = select_restorable(pipeline.read())
        # A revert fails, and prunes nothing, if it declares a pruned node or drops the enrolled one.
        assert original == (restored if code == ExitCode.OK else {name: restored.get(name) for name in original})
        assert fleet.root.node_ids("mode = LIVE") == ["live"]
