"""The cluster that is aged."""

from pykit.bridged import Shape
from pykit.waiting import PATIENCE

from .timeline import DAY

SETTINGS = {
    "meta.timers.down_ms": "6s",
    "meta.timers.repair_ms": f"{2 * DAY}s",
    "meta.timers.rewrite_ms": "5s",
    "data.timers.scrub_ms": f"{30 * DAY}s",
    # Slower heartbeats save CPU time, and bear a busy machine.
    "meta.timers.heartbeat_ms": "200",
    "meta.timers.election_ms_min": "600",
    "meta.timers.election_ms_max": "1200",
    "meta.timers.suspect_ms": "3s",
    "data.timers.heartbeat_ms": "700",
    # Caches and the log must fill up early, or they would look like leaks.
    "meta.limits.cache_bytes": "4MiB",
    "meta.limits.sled_cache_bytes": "4MiB",
    "meta.limits.snapshot_entries": "1000",
    # The log outlasts a cut. A snapshot would empty the backlog of meta-1, which would then grow again.
    "meta.limits.keep_entries": "4000",
}
VETERANS = ("meta-1", "data-1", "fast-1", "mount-1")
"""These processes never restart, because a restart would hide a leak."""
MEMORY_MIB = {"data-1": 256, "fast-1": 256}
"""A data server's cache of often read data must fill early too. Only the memory sets its size."""
MOUNT_OPTIONS = f"transport=dev,memory=32M,timeout={PATIENCE}"

AGEING = Shape(4, ("disk1", "disk2"), "nvme", SETTINGS, MOUNT_OPTIONS, MEMORY_MIB)
