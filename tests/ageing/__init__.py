"""A year in an hour: the soak test that scripts/age runs (docs/internals/ageing.md).

The run fails if:

- a call fails, or an fsynced byte differs in a mount, a snapshot or the restored backup;
- a user fails its check: see `database`, `bucket`, `audit` and `mirrors`;
- the median of a small call is over 1.5 times as long in the last third of the run as in the first;
- a mirror lags by more than five minutes;
- the live heap, memory, descriptors, threads, disk space or a metadata table rises in both the third and
  the fourth quarter of the run, by more than the tolerances in `verdict`;
- a storage class has more than 27 placement groups;
- the quarantine exceeds 64 MiB plus 8 MiB for each fault, or the records of timed-out (lapsed) sessions
  exceed 64 plus 6 for each fault;
- no sample has a staged inline write, a claim on locks, or an object version;
- the lifecycle rule does not empty its bucket after the locks have ended;
- blocks or records of files remain after all files are removed and the lapsed sessions are evicted.
"""
