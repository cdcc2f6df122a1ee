"""Three places with a link between any two. A place is a namespace that routes, and runs clients.

All state is in the kernel and in /run, so any process in the cluster's namespaces can change the network.
"""

import fcntl
import json
import multiprocessing
import os
import struct
from dataclasses import dataclass
from pathlib import Path

from pykit.namespaces import Switch, enter, ip
from pykit.processes import run

from . import relay

SITES = ("a", "b")
TIE_BREAKER = "tie-breaker"
PLACES = (*SITES, TIE_BREAKER)
RATE_MBIT = 200
MTU = 9000
"""Jumbo frames keep the processor time of the relay small."""
TUNSETIFF, IFF_TUN, IFF_NO_PI = 0x400454CA, 0x1, 0x1000


def subnet(place: str) -> str:
    return f"10.78.{PLACES.index(place) + 1}"


def limit_rate(place: str, device: str, mbit: int) -> None:
    run(*f"tc -n {place} qdisc replace dev {device} root tbf rate {mbit}mbit burst 64k latency 200ms".split())


@dataclass(frozen=True)
class Host:
    name: str
    place: str

    @property
    def address(self) -> str:
        return f"{subnet(self.place)}.{self.name.removeprefix('h')}"

    def slow_down(self, mbit: int) -> None:
        """Limits what the host receives."""
        limit_rate(self.place, self.name, mbit)

    def speed_up(self) -> None:
        """Drops the packets that still wait."""
        if "tbf" in run(*f"tc -n {self.place} qdisc show dev {self.name}".split()):
            run(*f"tc -n {self.place} qdisc del dev {self.name} root".split())


@dataclass(frozen=True)
class Link:
    ends: tuple[str, str]
    round_trip_ms: float

    def make(self) -> list[relay.Lane]:
        self.heal()
        one, other, delay = make_tun(*self.ends), make_tun(*reversed(self.ends)), self._open_delay()
        return [relay.Lane(one, other, delay), relay.Lane(other, one, delay)]

    def _open_delay(self) -> int:
        return os.open(Path("/run", "-".join(self.ends)), os.O_RDWR | os.O_CREAT, 0o600)

    def delay(self, round_trip_ms: float) -> None:
        with open(self._open_delay(), "wb") as file:
            file.write(relay.DELAY.pack(round_trip_ms / 2000))

    def cut(self) -> None:
        """Drops all packets silently."""
        self.delay(relay.CUT)

    def heal(self) -> None:
        self.delay(self.round_trip_ms)

    def carried(self) -> int:
        """The bytes of all IP packets so far, in both directions."""
        here, there = self.ends
        counters = json.loads(run(*f"ip -n {here} -s -j link show to-{there}".split()))[0]["stats64"]
        return int(counters["rx"]["bytes"] + counters["tx"]["bytes"])


HOSTS = [Host("h1", "a"), Host("h2", "a"), Host("h3", "b"), Host("h4", "b"), Host("h5", TIE_BREAKER)]
SITE_LINK = Link(SITES, 2)
FAR_LINKS = [Link((site, TIE_BREAKER), 50) for site in SITES]
LINKS = [SITE_LINK, *FAR_LINKS]


def hosts_of(*names: str) -> list[Host]:
    """Each name is that of a place or of a host."""
    return [host for host in HOSTS if host.place in names or host.name in names]


def make_tun(here: str, there: str) -> int:
    device, tun = f"to-{there}", os.open("/dev/net/tun", os.O_RDWR)
    fcntl.ioctl(tun, TUNSETIFF, struct.pack("16sH22x", device.encode(), IFF_TUN | IFF_NO_PI))
    ip(f"link set {device} netns {here}")
    ip(f"-n {here} link set {device} up mtu {MTU} txqueuelen 5000")
    ip(f"-n {here} route add {subnet(there)}.0/24 dev {device} src {subnet(here)}.254")
    limit_rate(here, device, RATE_MBIT)
    return tun


def make() -> None:
    for place in PLACES:
        ip(f"netns add {place}")
        ip(f"-n {place} link set lo up")
        switch = Switch(subnet(place), place, MTU)
        run(*enter(place), "sh", "-c", "echo 1 >/proc/sys/net/ipv4/ip_forward")
        for host in hosts_of(place):
            switch.add_host(host.name, host.address)
    lanes = [lane for link in LINKS for lane in link.make()]
    multiprocessing.get_context("fork").Process(target=relay.carry, args=(lanes,), daemon=True).start()


def heal() -> None:
    for link in LINKS:
        link.heal()
    for host in HOSTS:
        host.speed_up()


def isolate(place: str) -> None:
    for link in LINKS:
        if place in link.ends:
            link.cut()
