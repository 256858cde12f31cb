"""The static limits of declared resources, which depend on no state.

Admission applies them to every write, and `federation.fields.validation` to every merged value. A rule that relates
two fields, map entries or set elements belongs here, because a merge of valid values can break it. The controller adds
the checks that parse a single value, such as a filter, a maintenance window or a public key. A merge never splits such
a value.
"""
