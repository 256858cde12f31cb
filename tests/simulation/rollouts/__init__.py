"""Simulates policy rollouts. `docs/reference/test-suites.md` lists the invariants and their exceptions.

`leaders` runs the product's engine, `users` edits policies and nodes, and `nodes` models the agents. `model` records
what really happened, independently of any log. `checks`, `waves`, `groups`, `causes` and `at_rest` compare the
controllers' behavior with it.
"""
