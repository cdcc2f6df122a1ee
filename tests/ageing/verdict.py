"""Judges samples: what keeps growing, and what is left after all files were removed."""

import math
import statistics
from collections.abc import Iterator, Sequence
from itertools import pairwise

Sample = dict[str, float]
"""`day`, and values under names of the form `KIND/WHAT`. An absent value is 0, except for `TIMES`."""

JUDGED_MINUTES = 15
"""A shorter run is still filling its trash, snapshots and caches after its first quarter."""
NOISE = {
    "heap": (0.03, 1),
    "memory": (0.1, 4),  # also has the free room of the allocator, which levels off slowly
    "descriptors": (0.0, 2),
    "threads": (0.0, 8),  # under steady load, a pool keeps the threads of its highest peak
    "files": (0.1, 3),
    "blocks": (0.1, 4),
    "backups": (0.1, 8),
    "disk": (0.1, 4),
    "records": (0.1, 0),
    "table": (0.15, 20),
}
"""For each judged kind, the rise from one quarter to the next that is no growth: a ratio plus an amount."""
PACE = "load/creates"
FOLLOW_PACE = ("blocks", "backups", "records", "table")
"""Trash and snapshots keep less while a busy machine slows the load down, and more again afterwards."""
FAULTS = "load/faults"
MACHINE = "load/machine"
"""The load average, which includes whatever else runs on the machine."""
TIMES = ("call", "latency")
"""These kinds are milliseconds, and absent from a sample if no call has ended."""
SLOWDOWN_MAX = 1.5
LIMITS = {
    "groups": (7 * 3 + 6, 0),  # servers times width, and one step of forming on four machines (decision 0094)
    "quarantine": (64, 8),
    "lapsed": (64, 6),  # two of nine faults kill busy clients, whose last replies are up to 30 records
    "lag": (300, 0),  # seconds; a mirror that takes longer than any recovery has stopped
}
"""An amount, plus one for each fault so far: quarantine and lapsed sessions last 24 real hours."""
EXERCISED = ("table/staged writes", "table/lock claims", "table/object versions")
LASTING_TABLES = {
    "09": 32,  # the last replies to the mounts
    "0e": math.inf,  # a bit for each freed block of an open session; `check` finds those of ended ones
    "1c": 2,  # the last dumps, and the running time
    "1f": 2,  # the mounts have written
    "23": 1,  # the state of snapshots
    "30": 1,  # the state of sums
    "31": 3,  # the sums of the root, its user and its group
    "3c": 6,  # the marks and the progress of the audit, and the mounts that report their closes
    "4b": 2,  # the mounts' empty lists of held inodes
    "4f": 1,  # the schedule of crawls, which a new cluster may not have yet
    "58": 3,  # the running time, the empty list of seals, and where versioning is allowed
}
"""How many records an emptied cluster may have beyond those of a new one."""
FAR_RECORDS = "records/far cluster"
LASTING_FAR_RECORDS = 64
"""The same for all tables of the far cluster. One record left by each round would exceed it."""


def quarters(samples: Sequence[Sample], name: str) -> list[list[float]]:
    """The sorted values in each quarter of the run but the first."""
    bounds = [len(samples) * quarter // 4 for quarter in (1, 2, 3, 4)]
    return [sorted(sample.get(name, 0) for sample in samples[a:b]) for a, b in pairwise(bounds)]


def growth(samples: Sequence[Sample]) -> Iterator[str]:
    """Names each value that rises twice in a row. A single step is a cache or pool that has filled up."""
    paces = [statistics.fmean(values) for values in quarters(samples, PACE)]
    speedups = [max(1, later / earlier) if earlier else 1 for earlier, later in pairwise(paces)]
    for name in sorted({name for sample in samples for name in sample}):
        kind = name.partition("/")[0]
        if kind not in NOISE:
            continue
        # A leak moves the lower quartile, but the peak after a fault does not.
        levels = [values[len(values) // 4] for values in quarters(samples, name)]
        ratio, amount = NOISE[kind]
        steps = zip(pairwise(levels), speedups if kind in FOLLOW_PACE else [1, 1], strict=True)
        if all(later > earlier * speedup + levels[0] * ratio + amount for (earlier, later), speedup in steps):
            yield f"{name} keeps growing: {', '.join(f'{level:.1f}' for level in levels)}"


def first_and_last_third(samples: Sequence[Sample], name: str) -> tuple[float, float]:
    """The median in each. Not a number if a third has no value."""
    third = len(samples) // 3
    parts = (samples[:third], samples[len(samples) - third :])
    first, last = ([sample[name] for sample in part if name in sample] or [math.nan] for part in parts)
    return statistics.median(first), statistics.median(last)


def speeds(samples: Sequence[Sample]) -> Iterator[tuple[str, bool]]:
    """A line for each small call, and whether it is as quick at the end as at the start."""
    for name in sorted({name for sample in samples for name in sample if name.startswith("call/")}):
        first, last = first_and_last_third(samples, name)
        times = f"{first:.2f} ms in the first third, {last:.2f} ms in the last"
        yield f"{name}: {times}, ratio {last / first:.2f}", last <= first * SLOWDOWN_MAX


def excess(samples: Sequence[Sample]) -> Iterator[str]:
    """Names each value that has ever exceeded its limit."""
    named = set()
    for sample in samples:
        for name, value in sample.items():
            amount, per_fault = LIMITS.get(name.partition("/")[0], (math.inf, 0))
            if value > (limit := amount + per_fault * sample.get(FAULTS, 0)) and name not in named:
                named.add(name)
                yield f"{name} is {value:.0f} on day {sample['day']:.0f}, and its limit is {limit:.0f}"


def unexercised(samples: Sequence[Sample]) -> Iterator[str]:
    for name in EXERCISED:
        if not any(name in sample for sample in samples):
            yield f"{name} was always empty, so the load has not tested it"


def leftovers(new: Sample, emptied: Sample) -> Iterator[str]:
    """Names the blocks and records that an emptied cluster has beyond those of a new one."""
    for name, value in sorted(emptied.items()):
        kind, _, what = name.partition("/")
        if kind == "blocks":
            yield f"{value:.3f} MiB of blocks in the {what}"
        elif kind == "table" and value > new.get(name, 0) + LASTING_TABLES.get(what, 0):
            yield f"{value:.0f} records in table {what}"
        elif name == FAR_RECORDS and value > new.get(name, 0) + LASTING_FAR_RECORDS:
            yield f"{value:.0f} records in the {what}"
