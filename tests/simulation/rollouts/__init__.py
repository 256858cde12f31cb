"""Simulates policy rollouts. `docs/reference/test-suites.md` lists the invariants and their exceptions.

`leaders` runs the product's leader tasks, and `sessions` connects them to the agents, which `nodes` and `commands`
model. `users` edits policies and nodes. `model` records what really happened, independently of any log. `checks`,
`waves`, `groups`, `restrictions`, `causes` and `at_rest` compare the controllers' behavior with it.
"""
