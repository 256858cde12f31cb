# Enable with: make setup && .venv/bin/pre-commit install
# The hooks use the ruff in .venv, so they always agree with `make lint`.
files: ^((controller|federation|souverix|tests|tools)/|hatch_build\.py$)
repos:
  - repo: local
    hooks:
      - id: ruff-check
        name: ruff check
        entry: .venv/bin/ruff check --fix
        language: system
        types: [python]
      - id: ruff-format
        name: ruff format
        entry: .venv/bin/ruff format
        language: system
        types: [python]
