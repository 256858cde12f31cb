"""Scripts: executables that the node's owner allows operators to run by name (docs/reference/scripts.md).

The agent's interface is `runner.Scripts`. Each run has a supervisor process of its own, which stops the script and all
of its children when the agent cancels the run or disappears:

    agent ──socket pair──> supervisor ──> script                   without the updater service
    agent ──Unix socket──> service (one process per request) ──> script

The updater service is more privileged than the agent, so it looks up and validates a script itself. Only `runner` and
`results` may import protobuf or asyncio, which would slow down the start of every script.
"""
