"""The parts that need no database: the lag, the bytes on the line, and growth over time."""

import os
import random
import signal
import statistics
import time
from argparse import Namespace
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

from pykit.cluster import Mount
from pykit.disks import MIB, sizes_below
from pykit.processes import Process
from pykit.waiting import until

from .sides import DIR, FIRST_ROUND_PATIENCE, LINE, RATE_MBIT, Pair, Side, is_line_busy, report, require

INTERVAL_SECS = 5
FILES_PER_DIR = 500
PAGE = 4096
IDLE_ROUNDS = 6
IDLE_REQUESTS_MAX = 100
CLONE_COUNTERS = 4096
SLACK = {"snapshots": 1, "records": 100, "MiB": 8}
"""What the moment of a sample may add."""


def paced(count: int, seconds: float) -> Iterator[int]:
    """Spreads the steps over the time, and catches up after a delay."""
    began = time.monotonic()
    for step in range(count):
        yield step
        time.sleep(max(0, began + seconds * (step + 1) / count - time.monotonic()))


def write(path: Path, offsets: Sequence[int], length: int, seconds: float = 0) -> int:
    """Writes random bytes at each offset, durably. Returns their number."""
    file = os.open(path, os.O_WRONLY | os.O_CREAT, 0o644)
    try:
        for step in paced(len(offsets), seconds):
            require(os.pwrite(file, random.randbytes(length), offsets[step]) == length, "a write was short")
        os.fsync(file)
    finally:
        os.close(file)
    return len(offsets) * length


def fill(path: Path, mib: int, seconds: float = 0, start_mib: int = 0) -> int:
    return write(path, range(start_mib * MIB, (start_mib + mib) * MIB, MIB), MIB, seconds)


def small_file(number: int) -> str:
    return f"small/{number // FILES_PER_DIR}/{number}"


def make_tree(source: Side, count: int) -> None:
    mount = Mount(source, "writeback", source.launcher(), f"{Mount.OWN_CLIENT},writeback")
    try:
        mount.start()
        for number in range(count):
            path = mount.path / source.dir / small_file(number)
            if number % FILES_PER_DIR == 0:
                path.parent.mkdir(parents=True)
            path.write_bytes(b"%100d" % number)
        mount.stop()
    finally:
        mount.crash()


def lag(pair: Pair, given: Namespace) -> None:
    source, target = pair.source, pair.target
    began = time.monotonic()
    make_tree(source, given.files)
    report(f"making {given.files} files of 100 bytes, s", time.monotonic() - began)
    pair.set_up()
    began = time.monotonic()
    runner = pair.start_runner(INTERVAL_SECS)
    until("the first round", lambda: runner.pid() and pair.rounds(), FIRST_ROUND_PATIENCE)
    report("first round, s", time.monotonic() - began)
    pair.wait_for_idle_round(runner)
    _lag_under_load(pair, given.lag_seconds)
    pair.wait_for_idle_round(runner)
    pair.compare("load")
    _idle_rounds(pair, runner)

    # This takes the line five seconds.
    fill(source.tree / "cut", 60)
    carried = LINE.carried()
    runner = pair.start_runner(INTERVAL_SECS)
    until("the middle of a round", lambda: LINE.carried() - carried > 20 * MIB and is_line_busy())
    runner.stop(signal.SIGKILL)
    began = time.monotonic()
    target.mirror("promote")
    report("promotion in the middle of a round, s", time.monotonic() - began, 5)
    names = sorted(os.listdir(target.tree))
    require(names == ["load", "small"], f"the promoted side has {names}")
    pair.compare("load")
    count = sum(len(os.listdir(one)) for one in (target.tree / "small").iterdir())
    require(count == given.files, f"the promoted side has {count} small files")
    for number in random.sample(range(given.files), min(given.files, 1000)):
        is_right = (target.tree / small_file(number)).read_bytes() == b"%100d" % number
        require(is_right, f"{small_file(number)} is wrong")
    fill(target.tree / "written", 1)


def _lag_under_load(pair: Pair, seconds: int) -> None:
    count = round(RATE_MBIT * 1e6 / 8 / 2 * seconds / MIB)
    (pair.source.tree / "load").mkdir()

    def load() -> float:
        began = time.monotonic()
        for step in paced(count, seconds):
            fill(pair.source.tree / f"load/{step // 32}", 1, start_mib=step % 32)
        return time.monotonic() - began

    lags = []
    with ThreadPoolExecutor(1) as pool:
        loading, ended = pool.submit(load), None
        # The samples go on until the last byte has arrived.
        while True:
            as_of = pair.target.end()["as_of_ns"]
            lags.append((time.time_ns() - as_of) / 1e9)
            require(lags[-1] < 600, "the target is ten minutes behind")
            if loading.done():
                ended = ended or time.time_ns()
                if as_of >= ended:
                    break
            time.sleep(0.5)
        mbit = count * MIB * 8 / 1e6 / loading.result()
    report("load, Mbit/s", mbit)
    report("median lag, s", statistics.median(lags))
    report("maximal lag, s", max(lags), 15)
    require(mbit > 0.45 * RATE_MBIT, "the load has not reached half of the line, so these lags do not count")


def _idle_rounds(pair: Pair, runner: Process) -> None:
    """Also ends the runner."""

    def requests() -> float:
        return pair.source.metric("pohmelfs_meta_requests_total")

    # The comparison may have changed access times.
    pair.wait_for_idle_round(runner)
    names, first = set(pair.source.snapshots()), len(pair.rounds())
    before, began = requests(), time.monotonic()
    until("idle rounds", lambda: runner.pid() and len(pair.rounds()) >= first + IDLE_ROUNDS)
    with_runner, took, rounds = requests() - before, time.monotonic() - began, pair.rounds()[first:]
    taken = (set(pair.source.snapshots()) - names) | {one["snapshot"] for one in rounds if one["snapshot"]}
    runner.stop(signal.SIGTERM)
    before = requests()
    time.sleep(10)
    per_round = (with_runner - (requests() - before) / 10 * took) / len(rounds)
    report(f"snapshots in {len(rounds)} idle rounds", len(taken), 0)
    report("metadata requests for each idle round, beyond those without a runner", per_round)
    require(not taken, f"idle rounds have taken {taken}")
    require(per_round < IDLE_REQUESTS_MAX, "an idle round seems to walk the tree")


def line_bytes(pair: Pair, given: Namespace) -> None:
    source, mib, seconds = pair.source, given.file_mib, given.change_seconds
    (source.tree / "coded").mkdir()
    for name in ("appended", "overwritten", "scattered", "coded/file"):
        fill(source.tree / name, mib)
    pair.set_up()
    runner = pair.start_runner(INTERVAL_SECS)
    pair.wait_for_idle_round(runner)
    carried = LINE.carried()

    def conclude(what: str, changed: int) -> None:
        nonlocal carried
        pair.wait_for_idle_round(runner)
        before, carried = carried, LINE.carried()
        report(f"bytes on the line for each of {changed} bytes of {what}", (carried - before) / changed, 1.2)

    def of_extents(name: str, field: str) -> set[Any]:
        extents = source.document(f"locate --json /{DIR}/{name}")["extents"]
        return {extent[field] for extent in extents if field in extent}

    def scatter(name: str, length: int, share: float) -> int:
        """No byte is written twice, so no round can save any."""
        offsets = range(0, mib * MIB, length)
        chosen = random.sample(offsets, max(1, int(len(offsets) * share)))
        return write(source.tree / name, chosen, length, seconds)

    conclude("appends", fill(source.tree / "appended", mib, seconds, start_mib=mib))
    conclude("overwrites of 1 MiB", scatter("overwritten", MIB, 0.5))

    # A block is compacted once a quarter of it is dead. Nothing else can remove one that has live bytes.
    blocks = of_extents("scattered", "block")
    changed = scatter("scattered", PAGE, 0.4)
    during = len(blocks - of_extents("scattered", "block"))
    until("compaction", lambda: len(blocks & of_extents("scattered", "block")) <= len(blocks) / 2)
    conclude("overwrites of 4 KiB under compaction", changed)
    rewritten = len(blocks - of_extents("scattered", "block"))
    print(f"    compaction has rewritten {rewritten} of {len(blocks)} blocks, {during} during the writes")

    classes = of_extents("coded/file", "class")
    with ThreadPoolExecutor(1) as pool:
        writing = pool.submit(scatter, "coded/file", PAGE, 0.2)
        time.sleep(seconds / 3)
        source.run(f"policy set /{DIR}/coded --erasure 2+1 --cold-after 0")
        changed = writing.result()
    until("the coding", lambda: not classes & of_extents("coded/file", "class"), 300)
    conclude("overwrites of 4 KiB under coding", changed)
    print(f"    the class has changed from {classes} to {of_extents('coded/file', 'class')}")
    pair.compare()


def level(pair: Pair, given: Namespace) -> None:
    root = pair.source.tree
    for number in range(10):
        (root / str(number)).mkdir()

    def create(number: int) -> Path:
        path = root / f"{random.randrange(10)}/{number}"
        path.write_bytes(random.randbytes((100, 10_000, 100_000)[number % 3]))
        return path

    _fill_clone_counters(pair.target)
    fill(root / "large", 16)
    files = [create(number) for number in range(300)]
    pair.set_up()
    runner = pair.start_runner(INTERVAL_SECS)
    series: dict[tuple[str, str], list[float]] = {}
    for minute in range(given.minutes):
        for step in paced(120, 60):
            write(root / "large", [random.randrange(1024) * 4 * PAGE], 4 * PAGE)
            files.pop(0).unlink()
            files.append(create(300 + minute * 120 + step))
            moved = random.randrange(len(files))
            files[moved] = files[moved].rename(root / str(random.randrange(10)) / files[moved].name)
        runner.pid()
        words = []
        for role, side in (("source", pair.source), ("target", pair.target)):
            require(not (alarm := side.end()["alarm"]), f"the {role} has an alarm: {alarm}")
            for name, value in _holdings(side).items():
                series.setdefault((role, name), []).append(value)
                words.append(f"{role} {name} {value:.0f}")
        print(f"  minute {minute + 1}: {', '.join(words)}")
    pair.wait_for_idle_round(runner)
    pair.compare()
    third = given.minutes // 3
    growing = []
    for (role, name), values in series.items():
        middle, last = statistics.mean(values[-2 * third : -third]), statistics.mean(values[-third:])
        print(f"  {role} {name}: {middle:.1f} in the middle third, {last:.1f} in the last")
        if last > middle * 1.1 + SLACK[name]:
            growing.append(f"{role} {name}")
    require(not growing, f"these have not levelled off: {growing}")


def _fill_clone_counters(side: Side) -> None:
    """A target clones what it receives. Clones are counted in a fixed table, whose filling is no leak."""
    original, copy = side.mount.path / "original", side.mount.path / "copy"
    fill(original, 1)
    with original.open("rb") as source:
        for _ in range(CLONE_COUNTERS):
            with copy.open("xb") as target:
                os.copy_file_range(source.fileno(), target.fileno(), MIB, 0, 0)
            copy.unlink()
    original.unlink()


def _holdings(side: Side) -> dict[str, float]:
    dump = side.state / "sample.dump"
    # An ordinary dump would make the cluster retain blocks.
    records = side.document(f"dump --json --as-it-is --from {side.address}:7000", dump)["records"]
    dump.unlink()
    mib = sum(size for _, size in sizes_below(side.state / "blocks"))
    return {"snapshots": len(side.snapshots()), "records": records, "MiB": mib}
