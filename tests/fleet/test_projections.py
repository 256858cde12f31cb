"""Every view of the fleet accepts the same filters."""

from datetime import UTC, datetime

from tests.fleet.fleet import Fleet

#: Each view, and a string that it prints only if it includes the node.
#: The supply chain views need an updater, and are tested in `tests/process/test_projections.py`.
VIEWS = {
    "nodes": "north-1",
    "overview": "subtreeNodeCount",
    "drift": "driftingNodeCount",
    "compliance": "violatingNodeCount",
    "authority": "subtreeNodeCount",
    "attention": "north-1",
    "graph": "north-1",
    "events": "north-1",
}


def test_every_view_filters_by_domain_tag_policy_and_time(fleet: Fleet) -> None:
    ctl = fleet.root.ctl
    for domain in ("north", "south"):
        ctl("create domain", domain, "--parent", "global", "--kind", "edge-zone")
    ctl("create node north-1 --domain north")
    fleet.add_node("north-1").stop()
    ctl("create policy global/base --node-tag lab --version app=2.0")
    ctl("create policy north/nearer --config app:a=1")
    fleet.advance(seconds=20)
    untagged = datetime.now(UTC).isoformat()
    fleet.advance(seconds=1)
    ctl("set node north-1 --tag lab")
    fleet.advance(seconds=5)

    def includes_node(view: str, **overrides: str) -> bool:
        filters = {"domain": "north", "tag": "lab", "policy": "base", "since": "2h"} | overrides
        options = (f"--{name}={value}" for name, value in filters.items())
        return VIEWS[view] in ctl("get", *view.split(), *options, "-o", "json").out

    for view in VIEWS:
        assert includes_node(view)
        assert not includes_node(view, domain="south")
        assert not includes_node(view, tag="other")
        assert not includes_node(view, policy="other")
        if view == "events":
            assert not includes_node(view, until="1h")
        else:
            assert not includes_node(view, since="2999-01-01")
            assert includes_node(view, until=datetime.now(UTC).isoformat())
            assert not includes_node(view, until=untagged)
