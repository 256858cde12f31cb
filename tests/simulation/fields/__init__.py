"""Concurrent edits of single fields.

Invariant I46: no acknowledged change is undone, except by a change to the same field, a protection, an abort, a
deletion, a void, a reported loss or an unstamped concurrent write.

I2 and I16 require every acknowledged write to be current, superseded by a writer that had seen it, or reported. I46
adds that the changes of the first two groups are in effect. `checks.py` compares them with what readers and access
checks see after every commit, and `tests.simulation.rollouts.kept_changes` with what nodes run.
"""
