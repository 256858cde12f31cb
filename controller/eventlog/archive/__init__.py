"""The log archive: compressed segment files that contain the older commits of a controller's event log.

Recent commits stay in the store (etcd or SQLite). `segment` defines the file format, `directory` manages the files, and
`archived_log` presents the archive and the store as a single log. `controller/replica/compaction.py` decides when
commits move from the store to the archive.
"""
