"""The measurements. Each gets a new system, and begins every pass with cold caches."""

import math
import statistics
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from functools import partial

from .calls import SmallCalls
from .loads import OTHER_USER, USER, Load, new_directory, read_streams, write_streams
from .systems import System

HEAD_START = 2
"""Seconds in which eight streams fill the queues before a single one joins them."""


@dataclass(frozen=True)
class Method:
    samples: int
    pass_mib: int
    row_seconds: float


@dataclass(frozen=True)
class Latency:
    count: int
    median: float
    p99: float


@dataclass(frozen=True)
class Rates:
    alone: float
    beside: float
    unit: str


@dataclass(frozen=True)
class Outcome:
    latencies: dict[str, Latency]
    """A call without a sample has no entry."""
    rates: Rates | None = None


def _latencies(calls: SmallCalls) -> dict[str, Latency]:
    return {
        name: Latency(len(times), statistics.median(times), sorted(times)[math.ceil(len(times) * 0.99) - 1])
        for name, times in calls.samples().items()
        if times
    }


def _cool(system: System) -> None:
    system.remount()
    system.hardware.empty_caches()


def _timed(work: Callable[[], None]) -> float:
    began = time.monotonic()
    work()
    return time.monotonic() - began


def calls_alone(system: System, method: Method) -> Outcome:
    calls = SmallCalls(system.paths[0], method.samples)
    _cool(system)
    with system.hardware.slow():
        calls.sample(lambda: not calls.is_complete())
    return Outcome(_latencies(calls))


def _one_pass(load: Load, calls: SmallCalls | None) -> float:
    """Returns the seconds that the load has needed."""
    load.prepare()
    _cool(load.system)
    with load.system.hardware.slow(), ThreadPoolExecutor() as pool:
        seconds = pool.submit(_timed, load.run)
        if calls:
            calls.sample(lambda: not seconds.done())
        return seconds.result()


def calls_beside(kind: type[Load], client: int, system: System, method: Method) -> Outcome:
    calls = SmallCalls(system.paths[0], method.samples)
    load = kind(system, client, method.pass_mib)
    alone = _one_pass(load, None)
    deadline = time.monotonic() + method.row_seconds
    passes = [_one_pass(load, calls)]
    while not calls.is_complete() and time.monotonic() < deadline:
        passes.append(_one_pass(load, calls))
    rates = Rates(load.amount / alone, load.amount / statistics.mean(passes), load.unit)
    return Outcome(_latencies(calls), rates)


def share_of_one_stream(reads: bool, system: System, method: Method) -> float:
    """The part of the link that one stream gets beside eight of another user, on one mount.

    The eight have four times as many bytes, so they outlast the one unless it gets less than a fifth.
    """
    mib = method.pass_mib // 4
    eight = new_directory(system.paths[0])
    one = new_directory(system.paths[0])
    move_eight = partial(write_streams, USER, eight, 8, mib)
    move_one = partial(write_streams, OTHER_USER, one, 1, 2 * mib)
    if reads:
        move_eight()
        move_one()
        move_eight = partial(read_streams, USER, eight, 8)
        move_one = partial(read_streams, OTHER_USER, one, 1)
    _cool(system)
    with system.hardware.slow(), ThreadPoolExecutor() as pool:
        crowd = pool.submit(move_eight)
        time.sleep(HEAD_START)
        seconds = _timed(move_one)
        crowd.result()
    return 2 * mib / seconds / system.hardware.speed.link_mib
