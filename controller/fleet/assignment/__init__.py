"""Assigns policy revisions to nodes.

Policies and overrides declare a node's desired state. An *assignment* records how much of it has been rolled out to the
node: it *pins* one revision of each policy, and the node receives the merge of its pinned revisions and its override. A
*step* is the update of one node by a policy revision or a job. A policy is *staged* if it has a rollout strategy.

- `record` reads and writes the per-node record, and `assigned` computes the node's spec from it.
- `policy_statuses` summarizes the node's progress for rollouts.
- `guard` withholds components that are unsafe to deliver.
- `invalid_merges` finds the components for which concurrent edits have merged into an invalid value.
- `restore_holds` finds the components that a lost write has changed, and `restore_review` starts and ends their holds.
- `rules` chooses a node's next revision, and `stepping` pins it.
- `partial_changes` finds the nodes that get only part of a rollout's change.
- A step advances through its `states`, based on the `evidence` in the node's `report`.
- `draining` undoes a step that has been withdrawn.
- `differences` compares the assigned spec with what the node runs.
- `membership` assigns revisions to new, retagged and moved nodes.
- `unwanted_revisions` keeps aborted and undone revisions from spreading.
- `urgent_rollbacks` leaves frozen edits out of a rollback that ignores the freeze.
- `redundancy_groups` decides whether a node's partners allow a change.
"""
