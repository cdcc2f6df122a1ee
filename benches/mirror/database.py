"""The parts with PostgreSQL on the source: what a mirror costs it, and what is left after a disaster."""

import random
import re
import signal
import statistics
import sys
import time
from argparse import Namespace
from pathlib import Path

from databases.postgres import initialise, query, server_command
from pykit.processes import Process, attempt, run
from pykit.waiting import PATIENCE, Failure, until

from .figures import INTERVAL_SECS
from .loads import make_tokens, renames_done
from .sides import FIRST_ROUND_PATIENCE, LINE, RATE_MBIT, Pair, Side, is_line_busy, report, require


def serve(side: Side) -> Process:
    server = side.spawn("postgres", *server_command(side.tree / "postgres"))
    until("PostgreSQL", lambda: server.pid() and attempt("pg_isready").returncode == 0, PATIENCE)
    return server


def commit_ms(given: Namespace) -> float:
    # Each pass begins with the same work for full pages in the log.
    query("checkpoint")
    flags = ("--no-vacuum", "--protocol=prepared", "--client=4", "--report-per-command")
    said = run("pgbench", *flags, f"--rate={given.rate}", f"--time={given.pass_seconds}")
    commit = re.search(r"^\s*([\d.]+)\s+(?:\d+\s+)?END;", said, re.MULTILINE)
    rate = re.search(r"^tps = ([\d.]+)", said, re.MULTILINE)
    if not commit or not rate or float(rate[1]) < 0.8 * given.rate:
        raise Failure(f"pgbench has not kept its rate: {said}")
    return float(commit[1])


def commits(pair: Pair, given: Namespace) -> None:
    source = pair.source
    initialise(source.tree / "postgres")
    server = serve(source)
    run("pgbench", "--initialize", f"--scale={given.scale}")
    commit_ms(given)
    plain, mirrored = [], []
    for number in range(given.passes):
        plain.append(commit_ms(given))
        # A mirror that merely rests would keep a snapshot, so each pass has a new one.
        pair.target.dir = f"pass-{number}"
        pair.set_up()
        runner = pair.start_runner(INTERVAL_SECS)
        pair.wait_for_target(runner, FIRST_ROUND_PATIENCE)
        carried, began = LINE.carried(), time.monotonic()
        mirrored.append(commit_ms(given))
        mbit = (LINE.carried() - carried) * 8 / 1e6 / (time.monotonic() - began)
        lag = pair.target.end()["lag_secs"]
        times = f"{plain[-1]:.3f} ms without a mirror, {mirrored[-1]:.3f} ms with one"
        print(f"  pass {number + 1}: {times}; {mbit:.1f} Mbit/s, and a lag of {lag} s at the end")
        require(mbit < 0.9 * RATE_MBIT, "the line cannot carry this rate: lower --rate")
        pair.wait_for_target(runner)
        runner.stop(signal.SIGTERM)
        if number == given.passes - 1:
            server.stop(signal.SIGINT)
            pair.catch_up()
            pair.compare()
        source.mirror("end")
    ratio = statistics.mean(mirrored) / statistics.mean(plain)
    report(f"time of a commit at {given.rate} transactions a second, against no mirror", ratio, 1.15)


def disasters(pair: Pair, given: Namespace) -> None:
    make_tokens(pair.source.tree / "tokens")
    initialise(pair.source.tree / "postgres", "--wal-segsize=1")
    server = serve(pair.source)
    query("create table commits (id bigint primary key)")
    query("create extension amcheck")
    server.stop(signal.SIGINT)
    pair.set_up()
    pair.catch_up()
    kept: set[int] = set()
    promotions = []
    for number in range(1, given.count + 1):
        began = time.monotonic()
        ledger = pair.source.logs / f"{number}.ledger"
        renames_before = renames_done(pair.source.tree / "tokens")
        was_busy = _load_and_destroy(pair, ledger)
        destroyed = time.time_ns()
        pair.source, pair.target = pair.target, pair.source
        moment = pair.source.mirror("promote")["moment_ns"]
        promotions.append((time.time_ns() - destroyed) / 1e9)
        renames = renames_done(pair.source.tree / "tokens") - renames_before
        require(renames > 0, "no rename has arrived")
        rows = [line.split() for line in ledger.read_text().split("\n")[:-1]]
        due = {int(row) for row, acknowledged in rows if int(acknowledged) < moment}
        require(due, "the promoted side is older than a round that it has reported")
        kept = _recover_and_write(pair.source, kept | due)
        unsent = _go_back(pair)
        print(
            f"  disaster {number}, {'with a stream' if was_busy else 'with no stream'} on the line:",
            f"{(destroyed - moment) / 1e9:.1f} s lost, promoted in {promotions[-1]:.2f} s;",
            f"{len(due)} of {len(rows)} commits were due, {renames} renames, {unsent} unsent changes;",
            f"{time.monotonic() - began:.0f} s in all",
        )
    report("slowest promotion, s", max(promotions), 5)


def _load_and_destroy(pair: Pair, ledger: Path) -> bool:
    """True if a stream was on the line."""
    source = pair.source
    ledger.touch()
    server, runner = serve(source), pair.start_runner(1)
    loads = [
        source.spawn(name, sys.executable, "-m", "mirror.loads", name, path)
        for name, path in (("commit", ledger), ("rename", source.tree / "tokens"))
    ]
    until("commits", lambda: all(load.pid() for load in loads) and ledger.read_text().count("\n") > 20)
    pair.wait_for_target(runner)
    time.sleep(random.uniform(0, 3))
    deadline = time.monotonic() + random.choice((0, 5, 5))
    while not (is_busy := is_line_busy()) and time.monotonic() < deadline:
        pass
    for process in (server, runner, *loads):
        process.pid()
    # The target gets no word of the disaster.
    LINE.cut()
    source.destroy()
    return is_busy


def _recover_and_write(side: Side, due: set[int]) -> set[int]:
    """Returns the rows that no later disaster may lose."""
    server = serve(side)
    run("pg_amcheck", "--heapallindexed", "--schema=public")
    query(f"insert into commits values ({time.time_ns()})")
    stored = set(map(int, query("select id from commits")))
    require(due <= stored, f"{len(due - stored)} commits are lost, such as {sorted(due - stored)[:5]}")
    server.stop(signal.SIGINT)
    (side.tree / "promoted").write_text(str(time.time_ns()))
    return stored


def _go_back(pair: Pair) -> int:
    """Returns the number of changes that the old source has never sent."""
    old = pair.target
    LINE.heal()
    old.start()
    demoted = old.mirror("demote", *pair.way_to(pair.source))
    require(demoted["role"] == "target", f"the demotion has left {demoted}")
    pair.catch_up()
    pair.compare()
    return len(demoted.get("unsent", []))
