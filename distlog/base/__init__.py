"""Small tools that every other package may use, and the interfaces to the machine.

    runtime, disk, programs   clock, threads, network, files and child processes, each with its
                              real implementation
    object_store              a directory or a bucket, for backups and archived segments
    reserve, kernel_sync      disk space for emergencies; syncs that need no thread
    paced_disk                frees the space of removed files in steps
    levels                    the cluster levels, which clients and nodes both compare
    lazy_numpy                NumPy, imported at its first use
    tcp_counters              the kernel's byte counters of a gRPC channel
    unread_bytes              whether the reader of a pipe has taken all bytes
    https                     the checks of HTTPS servers' certificates
    backoff, token_bucket     pauses that double; rates with a burst
    throttle                  limits how often a warning is logged
    tracing, histogram        spans and distributions
    tasks                     the owner of background tasks, and the fates of their errors
    addresses, concurrency, flags, garbage, listeners, stalls, texts, threads, version

The code of a cluster reaches the machine through these interfaces, so the simulation can replace
them.  pyproject.toml lists the files that use the machine directly.
"""
