"""What the layers of a desired state consist of: merged documents, ranks of fields, and the attempts of a node.

`controller/fleet/twin/effective.py` puts them together (decision 143).
"""
