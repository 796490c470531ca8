"""Storage: logs of records in files, on the `Disk` interface of `base`.

    log              append, read, trim, roll and sync.  Only the state machine writes to a log
      segment        a range of offsets: active (the last one, which is written) or sealed.
                     `SegmentCache` limits the open files
        index, batch_table, mapped_file, segment_files   the files of a segment, and their names
        write_buffers  lets the small batches of a busy node wait in memory, and share their writes
      read_plan      reads and searches that another thread may run
      segment_summary   sums the sizes of sealed segments, and finds them by time
      stored_times   keeps the greatest record time of each sealed segment across restarts
      retention      finds the segments that may be removed
      recovery       cuts a log back to a checkpoint's mark, and rebuilds or sets aside damage
      log_mark       a mark says how far a log was synced.  A checkpoint or the file `synced` has it
    journal          Raft's log
    data_directory   the identity and the layout of a node's directory
      journal_directory   a directory for the journal on another disk
      journal_marks  how long the journal must be: beside it, because it cannot show a lost end
      whole_files    reads, replaces, copies and moves whole files
    listing          lists the segments of a log for a snapshot transfer
    incoming         stages the transferred segments
    damaged_segment  reads what is left of a damaged segment, for a backup
    segment_object   a segment as one object in an object store
    remote_segment   reads such an object
    survey           checks a log without changing it, using segment_scan
    comparison       compares two copies of a log
    legacy           the files of proglog-rs, which preceded distlog: inspected, or imported

docs/change/formats.md documents every byte.  One thread owns a log.  Other threads get plans for
sealed segments, and the functions that `begin_sync` and `begin_remove_trimmed` return.

Invariants
- A batch exists if its row in the batch table is intact and its frames have the row's checksum.
  The row is written last, so no batch is half appended, and the end of the data is never guessed
  from zeros.
- A batch may be in memory only, until a sync or `Log.flush`.  Reads through the log see that batch.
  Code that opens the files itself must flush first.
- Space is reserved before it is written.  A full disk raises StorageFull before anything has
  changed.
- Everything before a mark was synced, file names included, and is never cut away.  Reading damaged
  data there raises CorruptBatch, the files stay, and all other data remains readable.  A start
  removes everything after the checkpoint's mark, and the journal restores it.
- The same appends give the same bytes: segments roll by limits that belong to the topic, and no
  clock or random number decides anything.
- The index is a cache, and is rebuilt from the store where it is wrong.
- A sealed segment never changes, and never becomes active again while the log is open.  Its files
  are removed only when they lie below a durable start offset and no plan holds them.
- A start never cuts what a checkpoint covers, or what the journal is known to have synced.  It
  drops the journal's torn tail.  Once a second, a node records how far its journal is synced
  (`journal_marks`), so a lost end does not pass for a torn tail.  A node reports any other damage
  and keeps the file.  With a damaged journal it does not start.
- A node starts only with its own journal, of its latest run.  A journal directory and its data
  directory name each other, and count their starts (`journal_directory`).  No rename or link
  crosses between them.  Some older copies go unnoticed
  (docs/operate/clusters.md#old-copies).
- Readers decode a stored batch under `StoredBatch.guard`.  A malformed batch then raises
  CorruptBatch, as a damaged one does.  A move copies batches without decoding them.

Deliberately absent: an event loop, threads, timeouts, and locks (the caller decides which thread
runs what); retries of a failed sync (the process must stop); compression; lookup by key; the
meaning of records.
"""
