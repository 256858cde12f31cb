"""Backups of a controller: making them (`making`), on a schedule (`schedule`), and putting them back (`restoring`).

`backups` has the file format. `controller/features/backup/api.py` sends a backup to an operator.
"""
