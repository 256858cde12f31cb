"""The backup file format, written by controllers and read by `souverixctl backup` and `souverix-controller restore`.

A backup is a standard tar archive. The first member is a manifest, and the last member contains the checksums:

    manifest.json              `souverix.v1.Backup`
    files/configuration        the replica's configuration file
    files/SETTING              a file referenced by a setting, such as files/trust.signing_key
    log/*.segment              the event log, in the log archive format
    blobs/*, payloads/*        named by the SHA-256 of their content
    SHA256SUMS                 checksums of all members except blobs and payloads, for `sha256sum --check`

An encrypted backup is the same archive encrypted with age, and can be decrypted with `age --decrypt`.
"""
