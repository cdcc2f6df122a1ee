"""A year in an hour: the soak test that scripts/age runs (docs/internals/ageing.md).

The run fails if:

- a call fails, or an fsynced byte differs in a mount, a snapshot or the restored backup;
- memory, descriptors, threads, disk space or a metadata table rises in both the third and the fourth
  quarter of the run, by more than the tolerances in `verdict`;
- a storage class has more than 27 placement groups;
- the quarantine exceeds 32 MiB plus 2 MiB for each fault, or the records of timed-out (lapsed) sessions
  exceed 64 plus 3 for each fault;
- no sample has a staged inline write, a claim on locks, or an object version;
- the lifecycle rule does not empty its bucket, or the audit log repeats a version, or lacks one without
  reporting a gap;
- blocks or records of files remain after all files are removed and the lapsed sessions are evicted.
"""
