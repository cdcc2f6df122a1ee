"""The course of a run. scripts/age checks the arguments, and makes the namespaces."""

import resource
import shutil
import sys
import time
from pathlib import Path

from pykit.bridged import BridgedCluster
from pykit.namespaces import become_init
from pykit.waiting import Failure, eventually

from . import plot, verdict
from .admin import Admin
from .faults import Faults
from .gauges import Gauges
from .load import STEPS_PER_SECOND, User
from .services import Services
from .shape import AGEING
from .timeline import DAY, Timeline

RECLAIM_DAYS = 75
"""The longest wait for space: a data server looks for blocks that nothing refers to every ten minutes."""


class Run:
    def __init__(self, minutes: int, seed: int, out: Path) -> None:
        self.minutes, self.out = minutes, out
        self.timeline = Timeline()
        self.cluster = BridgedCluster(out, AGEING)
        self.users = [User(self.cluster, mount, self.timeline, seed) for mount in self.cluster.mounts]
        self.admin = Admin(self.cluster, self.users, self.timeline)
        self.services = Services(self.cluster, self.timeline)
        self.faults = Faults(self.cluster, self.timeline, seed)
        self.gauges = Gauges(self.cluster, self.users, self.timeline, out)
        self.load_days = float("inf")

    def start(self) -> None:
        self.cluster.start()
        self.gauges.step()
        self.admin.set_up()
        self.services.start()
        for user in self.users:
            user.move_in()

    def age(self) -> None:
        seconds = 60 * self.minutes
        self.timeline.repeat("samples", DAY, self.gauges.step)
        self.timeline.repeat("backups", 4 * DAY, self.admin.back_up)
        self.timeline.repeat("snapshots", 7 * DAY, self.admin.rotate_snapshot)
        self.timeline.repeat("evictions", 2 * DAY, self.admin.evict_lapsed)
        self.timeline.repeat("objects", DAY / 5, self.services.step)
        self.timeline.repeat("faults", min(5 * DAY, seconds / 16), self.faults.step)
        for user in self.users:
            self.timeline.repeat(f"the user of {user.mount.name}", 1 / STEPS_PER_SECOND, user.step)
        self.timeline.run_for(seconds)
        self.load_days = self.timeline.day()

    def empty(self) -> None:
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
        self.cluster.stop()
        used = sum(
            sum(resource.getrusage(who)[:2]) for who in (resource.RUSAGE_SELF, resource.RUSAGE_CHILDREN)
        )
        self.timeline.say(f"all processes together took {used / (self.timeline.day() * DAY):.2f} cores")

    def report(self) -> bool:
        failures, samples = self.timeline.failures, self.gauges.samples
        is_judged = self.minutes >= verdict.JUDGED_MINUTES
        if is_judged and 60 * self.minutes <= self.load_days * DAY < float("inf"):
            failures += verdict.growth([sample for sample in samples if sample["day"] <= self.load_days])
            failures += verdict.unexercised(samples)
        failures += verdict.excess(samples)
        lines = [
            f"{count:>15,} {what.replace('_', ' ')}" for what, count in sorted(self.timeline.counts.items())
        ]
        growth = "nothing keeps growing" if is_judged else "the run was too short to judge growth"
        lines += [f"FAILED: {failure}" for failure in failures] or [
            f"PASSED: every fsynced byte was right; all space outside the quarantine is back; {growth}"
        ]
        print(*lines, sep="\n")
        (self.out / "report.txt").write_text("\n".join(lines) + "\n")
        if samples:
            plot.draw(samples, self.timeline.fault_days, self.load_days, self.out / "ageing.svg")
        return not failures


def main() -> int:
    become_init("scripts/age")
    minutes, seed, out = int(sys.argv[1]), int(sys.argv[2]), Path(sys.argv[3]).resolve()
    print(f"{minutes} minutes with seed {seed}; results are in {out}")
    run = Run(minutes, seed, out)
    for phase in (run.start, run.age, run.admin.audit, run.services.finish, run.empty, run.stop):
        if not run.timeline.failures:
            run.timeline.say(phase.__name__)
            run.timeline.attempt(phase.__name__, phase)
    if not run.report():
        return 1
    shutil.rmtree(run.cluster.state)
    return 0


if __name__ == "__main__":
    sys.exit(main())
