"""Turns the bytes that users supply into text, secrets and documents, by the rules in docs/reference/input-files.md.

`text`, `secrets` and `toml` use only the standard library, so that the agent and the client can import them. JSON and
YAML documents are read only by the CLI and the console.
"""
