"""How results are printed: tables, descriptions, JSON and YAML."""
