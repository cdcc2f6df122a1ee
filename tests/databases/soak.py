"""Under a database that never rests, the rate, the metadata, the space and the wear level off."""

import statistics
import time
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path

from pykit.bridged import BridgedCluster
from pykit.disks import MIB, sizes_below
from pykit.waiting import Failure

from .postgres import Postgres, query

JUDGED_MINUTES = 30
"""A third of the run must span the slowest timers, which take ten minutes."""
TOLERANCE = 1.2
"""From the second third to the last, steady growth from nothing gives a factor of 1.67."""
NOISE = {"dump_mib": 1, "metadata_directories_mib": 64, "blocks_mib": 64, "disk_kib_per_commit": 8}
"""The rise of each size that is no growth. Directories, blocks and disks are summed over all servers."""


def findings(samples: Sequence[dict[str, float]]) -> Iterator[str]:
    """Compares the last third of the run with the second. Sizes may grow in step with the database."""
    third = len(samples) // 3
    before, after = (
        {name: statistics.fmean(sample[name] for sample in part) for name in samples[0]}
        for part in (samples[-2 * third : -third], samples[-third:])
    )
    if after["commits_per_s"] * TOLERANCE <= before["commits_per_s"]:
        yield f"commits_per_s falls from {before['commits_per_s']:.1f} to {after['commits_per_s']:.1f}"
    factor = TOLERANCE * max(1, after["database_mib"] / before["database_mib"])
    for name, noise in NOISE.items():
        if after[name] > before[name] * factor + noise:
            yield f"{name} grows from {before[name]:.1f} to {after[name]:.1f}"


def mib_below(directories: Iterable[Path]) -> float:
    return sum(size for directory in directories for _, size in sizes_below(directory))


def sizes(cluster: BridgedCluster) -> dict[str, float]:
    dump = cluster.state / "metadata.dump"
    cluster.insist("dump", dump)
    [own] = query(
        "select sum(pg_database_size(oid)) + (select sum(size) from pg_ls_waldir()) from pg_database"
    )
    return {
        "database_mib": int(own) / MIB,
        "dump_mib": dump.stat().st_size / MIB,
        "metadata_directories_mib": mib_below(cluster.state.glob("meta-*")),
        "blocks_mib": mib_below(cluster.disks),
    }


def written_kib(cluster: BridgedCluster) -> float:
    """What the kernel has charged to all servers for their writes to disks."""
    servers = [process for host in cluster.hosts for process in host.processes]
    lines = (line for server in servers for line in Path(f"/proc/{server.pid()}/io").read_text().splitlines())
    return sum(int(line.split()[1]) for line in lines if line.startswith("write_bytes:")) / 1024


def commits() -> int:
    return int(query("select count(*) from pgbench_history")[0])


def run(cluster: BridgedCluster, minutes: int, rate: int | None) -> None:
    first, second = cluster.mounts
    postgres = Postgres(cluster.logs, first.path, 4)
    postgres.create()
    postgres.bench("--client=8", *([f"--rate={rate}"] if rate else []))
    samples = []
    began = time.monotonic()
    count, now = 0, began
    written = written_kib(cluster)
    for minute in range(1, minutes + 1):
        time.sleep(max(0, began + 60 * minute - time.monotonic()))
        postgres.expect_running()
        earlier_count, earlier = count, now
        count, now = commits(), time.monotonic()
        earlier_written, written = written, written_kib(cluster)
        rates = {
            "commits_per_s": (count - earlier_count) / (now - earlier),
            "disk_kib_per_commit": (written - earlier_written) / max(1, count - earlier_count),
        }
        samples.append(rates | sizes(cluster))
        print(f"minute={minute}", *(f"{name}={value:.1f}" for name, value in samples[-1].items()))
    postgres.kill()
    postgres.mount = second.path
    postgres.recover()
    if (kept := commits()) < count:
        raise Failure(f"only {kept} of {count} transactions are left")
    postgres.kill()
    if minutes < JUDGED_MINUTES:
        print("NOT JUDGED: the run was too short to level off")
    elif found := list(findings(samples)):
        raise Failure("; ".join(found))
