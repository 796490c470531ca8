"""Object stores, for backups and archived segments.

    interface   `ObjectStore`: put, get a range, list, delete
    directory   objects as files, on the `Disk` interface
    bucket      objects in a bucket, through the library obstore; `bucket_errors` explains failures
    provider    the differences between buckets, which `s3`, `azure` and `google` fill in
    endpoints   checks the address of a server
    urls        `open_store` chooses a store by its URL

Invariants
- An object is complete or absent, and durable when `put` returns.
- Every call blocks, and may be repeated.  Buckets have time limits, but a mount may hang for ever.
- Several threads may share a store.
- Every failure of a store is an ObjectStoreFailed that names the cause.  A call that failed may
  still have taken effect.
- Only the answer "not found" means that an object is absent.  Any other failure is an error, also
  in the middle of a listing.
- No error, URL or representation contains credentials.  So no text of obstore leaves this package.
- Without `credentials=machine`, missing credentials fail before obstore is called, because obstore
  would ask a metadata service.
- obstore is optional, and is imported only when a bucket is opened.

Deliberately absent: conditional writes, renames, a cache, and checksums of reads (the contents have
their own).
"""
