"""Output formatting: tables, descriptions, JSON and YAML."""
