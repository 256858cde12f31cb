"""Assigns policy revisions to nodes (decision 143).

Policies and overrides decide what a node should run. An assignment records how far the node has got: it pins one
revision of each policy, and the node is sent the merge of its pins and its override.

- `record` reads and writes the per-node fact, and `assigned` computes the node's spec from it.
- `guard` withholds components that are unsafe to deliver.
- `rules` chooses a node's next revision, and `stepping` pins it.
- `following` advances a step through its `states`, based on the `evidence` in the node's `report`.
- `membership` pins the stable revisions for new, retagged and moved nodes.
"""
