"""While the sites are in step, either may be lost without an fsynced byte.

Site a is preferred, so it leads, and wins a cut. Each fault ends with its loss, and a new mount in b reads
all that the writers of both sites have noted.
"""

import time
from collections.abc import Callable

from pykit.cluster import Mount
from pykit.waiting import Failure, until

from .cluster import SitesCluster
from .network import SITE_LINK, SITES, TIE_BREAKER, hosts_of, isolate
from .writer import KINDS, Writer

PAUSE_MAX = 15
"""The seconds that a lost site may cost."""
PROGRESS = 20
"""A writer works if this many more fsyncs succeed."""
SLOW_MBIT = 8
IN_FLIGHT = 2
"""For this many seconds after a cut, a writer may still note an answer from before it."""


def say(text: str) -> None:
    print(f"{time.strftime('%T', time.gmtime())} {text}")


class Trial:
    def __init__(self, cluster: SitesCluster, mounts: dict[str, Mount]) -> None:
        self.cluster, self.mounts = cluster, mounts
        self.findings: list[str] = []
        self._writers = {
            site: [Writer(f"{kind}-{site}", cluster.state, mounts[site].path) for kind in KINDS]
            for site in SITES
        }

    def writers(self, *sites: str) -> list[Writer]:
        return [writer for site in sites for writer in self._writers[site]]

    def run(self, fault: str) -> None:
        try:
            for writer in self.writers(*SITES):
                writer.create()
                writer.write()
            self.expect_progress(*SITES)
            FAULTS[fault](self)
        except Failure:
            # A writer cannot end while its mount holds back an answer.
            for mount in self.mounts.values():
                mount.crash()
            raise
        finally:
            for writer in self.writers(*SITES):
                writer.kill()
        self.mounts["b"].restart()
        for writer in self.writers(*SITES):
            writer.mount = self.mounts["b"].path
            writer.recover()
            say(f"site b has all {len(writer.acknowledged())} acknowledged writes of {writer.name}")
        if self.findings:
            raise Failure("; ".join(self.findings))

    def expect_progress(self, *sites: str) -> None:
        began = time.monotonic()
        until(
            f"the writers in {' and '.join(sites)} to go on",
            lambda: all(len(writer.times_since(began)) >= PROGRESS for writer in self.writers(*sites)),
        )

    def cause(self, what: str, event: Callable[[], None], *sites: str, is_bounded: bool = True) -> None:
        """The writers of `sites` must go on after `event`; if `is_bounded`, soon and without an error."""
        known_errors = {writer: len(writer.errors()) for writer in self.writers(*sites)}
        say(what)
        began = time.monotonic()
        event()
        self.expect_progress(*sites)
        for writer, known in known_errors.items():
            pause, errors = writer.pause_since(began), len(writer.errors()) - known
            report = f"{writer.name} pauses for {pause:.1f} s, with {errors} errors"
            say(f"  {report}")
            if is_bounded and (pause > PAUSE_MAX or errors):
                self.findings.append(f"when {what}, {report}")

    def expect_refusal(self, site: str, cut_at: float) -> None:
        writers = self.writers(site)
        until(f"the writers in {site} to get an error", lambda: all(writer.errors() for writer in writers))
        for writer in writers:
            say(f"  {writer.name} got an error at {writer.errors()[0]}")
            if writer.times_since(cut_at + IN_FLIGHT):
                raise Failure(f"{writer.name} has gone on without a majority")

    def slow_down_b(self) -> None:
        say(f"the hosts of site b receive only {SLOW_MBIT} Mbit/s")
        for host in hosts_of("b"):
            host.slow_down(SLOW_MBIT)
        self.expect_progress(*SITES)

    def burn_a(self) -> None:
        if (state := self.cluster.sites()["state"]) not in ("in_step", "at_risk"):
            raise Failure(f"the sites have fallen out of step: {state}")
        # A fire sends no resets, and delivers nothing that is still in a socket.
        isolate("a")
        for host in hosts_of("b"):
            host.speed_up()
        self.cluster.wipe("a")
        self.mounts["a"].crash()

    def slow_and_wipe(self) -> None:
        self.slow_down_b()
        self.cause("site a is wiped", self.burn_a, "b")

    def cut_heal_and_wipe(self) -> None:
        def heal() -> None:
            SITE_LINK.heal()
            self.cluster.wait_in_step()
            say("  the sites are in step")

        cut_at = time.monotonic()
        self.cause("the link is cut", SITE_LINK.cut, "a")
        self.expect_refusal("b", cut_at)
        self.cause("the link is healed", heal, "a")
        self.expect_progress("b")
        self.cause("site a is wiped", self.burn_a, "b")

    def without_tie_breaker(self) -> None:
        self.cause("the tie-breaker is killed", lambda: self.cluster.kill(TIE_BREAKER), *SITES)
        say("the link is cut")
        SITE_LINK.cut()
        cut_at = time.monotonic()
        for site in SITES:
            self.expect_refusal(site, cut_at)
        self.cause("the link is healed", SITE_LINK.heal, *SITES, is_bounded=False)
        until("both sites to have all data", lambda: self.cluster.sites()["state"] == "at_risk")
        self.slow_down_b()
        say("site a is wiped")
        self.burn_a()
        self.cause("the tie-breaker returns", lambda: self.cluster.start(TIE_BREAKER), "b", is_bounded=False)


FAULTS: dict[str, Callable[[Trial], None]] = {
    "slow-and-wipe": Trial.slow_and_wipe,
    "cut-heal-and-wipe": Trial.cut_heal_and_wipe,
    "without-tie-breaker": Trial.without_tie_breaker,
}
