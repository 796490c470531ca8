"""Object stores, for backups and archived segments.

    interface   `ObjectStore`: put, get a range, copy, list, delete
    directory   objects as files, on the `Disk` interface
    s3          objects in a bucket, through the library obstore
    urls        `open_store` chooses one by its URL

Invariants
- An object is complete or absent, and durable when `put` returns.
- Every call blocks, ends within a time limit, and may be repeated.  Several threads may share a store.
- Every failure of a store is an ObjectStoreFailed that names the cause.  A call that failed may still have taken effect.
- No error, URL or representation contains credentials.

Deliberately absent: conditional writes, renames, a cache, and checksums (the contents have their own).
"""
