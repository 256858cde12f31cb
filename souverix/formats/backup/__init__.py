"""The file format of backups. Controllers write them; `souverixctl backup` and `souverix-controller restore` read them.

A backup is a tar archive, which any tar program can open. Its first member says what it holds, its last one has the
checksums of the others:

    manifest.json              `souverix.v1.Backup`
    files/configuration        the replica's configuration file
    files/SETTING              the file that a setting names, such as files/trust.signing_key
    log/*.segment              the event log, in the format of the log's archive
    blobs/*, payloads/*        named by the SHA-256 of their content
    SHA256SUMS                 of all members above, except blobs and payloads; `sha256sum --check` reads it

An encrypted backup is the same archive, encrypted with age: `age --decrypt` opens it.
"""
