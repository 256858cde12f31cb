"""What `check`, `doctor` and `support-bundle` of all programs share (decision 131).

`walk` goes along the path to a controller or relay, and returns `findings`. `service` takes the place of a program's
service: its user and its proxy. `support_bundle` writes the file for helpers, and `redaction` keeps secrets out of it.
"""
