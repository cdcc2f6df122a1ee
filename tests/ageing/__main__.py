"""The course of a run. scripts/age checks the arguments, and makes the namespaces."""

import os
import resource
import shutil
import sys
import time
from pathlib import Path

from pykit.bridged import BridgedCluster
from pykit.namespaces import become_init
from pykit.waiting import Failure, eventually

from . import chatter, crowd, plot, verdict
from .admin import Admin
from .audit import Audit
from .bucket import Bucket
from .database import Database
from .faults import Faults
from .gauges import Gauges
from .load import STEPS_PER_SECOND, User
from .mirrors import Mirrors
from .shape import AGEING
from .small_calls import Caller
from .timeline import DAY, Timeline

RECLAIM_DAYS = 75
"""The longest wait for space: a data server looks for blocks that nothing refers to every ten minutes."""


class Run:
    def __init__(self, minutes: int, seed: int, out: Path) -> None:
        self.minutes, self.out = minutes, out
        self.is_judged = minutes >= verdict.JUDGED_MINUTES
        self.timeline = Timeline()
        self.cluster = BridgedCluster(out, AGEING)
        self.audit = Audit(self.cluster, self.timeline)
        self.chatter = chatter.Chatter(self.cluster)
        self.users = [
            User(self.cluster, mount, self.timeline, self.audit, seed) for mount in self.cluster.mounts
        ]
        self.database = Database(self.cluster, self.timeline)
        self.bucket = Bucket(self.cluster, self.timeline, self.audit, seed)
        self.mirrors = Mirrors(self.cluster, self.timeline)
        self.caller = Caller(self.cluster, self.timeline)
        self.admin = Admin(self.cluster, self.users, self.timeline)
        self.faults = Faults(self.cluster, self.mirrors, self.timeline, seed)
        sources = (self.database.gauges, self.mirrors.gauges, self.caller.gauges)
        self.gauges = Gauges(self.cluster, self.users, sources, self.timeline, out)
        self.load_days = float("inf")
        self.has_lasted = False

    def start(self) -> None:
        self.cluster.start()
        self.mirrors.start_far_cluster()
        self.gauges.step()
        crowd.fill_tables(self.cluster)
        self.admin.set_up()
        self.database.start()
        self.audit.start()
        self.chatter.start()
        self.bucket.start()
        for user in self.users:
            user.move_in()
        self.mirrors.start()

    def age(self) -> None:
        seconds = 60 * self.minutes
        self.database.begin_load()
        self.timeline.repeat("the database", DAY, self.database.step)
        self.timeline.repeat("small calls", 2 * DAY, self.caller.step)
        # The first quarter is not judged. A run that is not judged at all has the pace of an hour.
        self.timeline.repeat(
            "chatter", chatter.period((seconds if self.is_judged else 3600) / 5), self.chatter.step
        )
        self.timeline.repeat("samples", DAY, self.gauges.step)
        self.timeline.repeat("backups", 4 * DAY, self.admin.back_up)
        self.timeline.repeat("snapshots", 7 * DAY, self.admin.rotate_snapshot)
        self.timeline.repeat("evictions", 2 * DAY, self.admin.evict_lapsed)
        self.timeline.repeat("objects", DAY / 5, self.bucket.step)
        self.timeline.repeat("faults", min(5 * DAY, seconds / 16), self.faults.step)
        for user in self.users:
            self.timeline.repeat(f"the user of {user.mount.name}", 1 / STEPS_PER_SECOND, user.step)
        self.timeline.run_for(seconds)
        self.load_days = self.timeline.day()
        self.has_lasted = not self.timeline.failures

    def verify(self) -> None:
        self.bucket.verify()
        self.database.verify()
        self.admin.verify()
        self.mirrors.verify()
        self.audit.finish()

    def empty(self) -> None:
        self.bucket.finish()
        self.admin.remove_everything()
        for _ in range(RECLAIM_DAYS):
            self.admin.evict_lapsed()
            time.sleep(DAY)
            self.gauges.step()
            if not (left := list(verdict.leftovers(self.gauges.samples[0], self.gauges.samples[-1]))):
                break
        else:
            raise Failure(f"the empty cluster still has {', '.join(left)}")
        eventually(self.cluster.expect_health)
        self.cluster.run("check")

    def stop(self) -> None:
        self.mirrors.stop()
        self.cluster.stop()
        used = sum(
            sum(resource.getrusage(who)[:2]) for who in (resource.RUSAGE_SELF, resource.RUSAGE_CHILDREN)
        )
        self.timeline.say(f"all processes together took {used / (self.timeline.day() * DAY):.2f} cores")

    def report(self) -> bool:
        failures, samples = self.timeline.failures, self.gauges.samples
        loaded = [sample for sample in samples[1:] if sample["day"] <= self.load_days]
        speeds = list(verdict.speeds(loaded))
        if self.is_judged and self.has_lasted:
            failures += verdict.growth(loaded)
            failures += [f"slower at the end: {line}" for line, is_quick in speeds if not is_quick]
            failures += verdict.unexercised(samples)
        failures += verdict.excess(samples)
        lines = [
            f"{count:>15,} {what.replace('_', ' ')}" for what, count in sorted(self.timeline.counts.items())
        ]
        lines += [line for line, _ in speeds]
        first, last = verdict.first_and_last_third(loaded, verdict.MACHINE)
        lines.append(f"the machine's load average: {first:.1f} in the first third, {last:.1f} in the last")
        growth = (
            "nothing keeps growing or slows down"
            if self.is_judged
            else "the run was too short to judge growth and speed"
        )
        lines += [f"FAILED: {failure}" for failure in failures] or [
            f"PASSED: nothing was lost; all space outside the quarantine is back; {growth}"
        ]
        print(*lines, sep="\n")
        (self.out / "report.txt").write_text("\n".join(lines) + "\n")
        if samples:
            plot.draw(samples, self.timeline.fault_days, self.load_days, self.out / "ageing.svg")
        return not failures


def main() -> int:
    become_init("scripts/age")
    # PostgreSQL runs as another user.
    os.umask(0o022)
    minutes, seed, out = int(sys.argv[1]), int(sys.argv[2]), Path(sys.argv[3]).resolve()
    print(f"{minutes} minutes with seed {seed}; results are in {out}")
    run = Run(minutes, seed, out)
    for phase in (run.start, run.age, run.verify, run.empty, run.stop):
        if not run.timeline.failures:
            run.timeline.say(phase.__name__)
            run.timeline.attempt(phase.__name__, phase)
    if not run.report():
        return 1
    shutil.rmtree(run.cluster.state)
    return 0


if __name__ == "__main__":
    sys.exit(main())
