"""The gate, which decides when a node may change, and says why it waits.

Invariant: a change that has not started on a node is offered exactly while `Gate.find_waits` returns nothing for it,
and every status prints that list.

Starting a step, sending a spec or a command, withdrawing either, and explaining a delay all ask the gate. Code that
works on many nodes at once (`controller/features/rollouts/nodes.py`) only proposes candidates.

The gate does not choose *what* a node runs, which is up to pins and approvals. Nor does it decide whose turn it is,
which is up to waves and slots.

- `changes` describes what is about to happen to a node.
- `case` reads the facts that several checks need, and `checks` has one function for each reason to wait.
- `lagging_sites` keeps an outdated revision from a node that arrives with a newer one.
- `rules` is the table of reasons, and has the `Gate` that applies it.
- `pending_changes` lists a node's changes with their waits, and `drift_delays` relates them to its drift.
"""
