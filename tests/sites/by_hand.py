"""The commands of scripts/cluster --sites. Most of them run this module again, in the keeper's namespaces."""

import argparse
import fcntl
import os
import select
import shutil
import signal
import subprocess
import sys
from pathlib import Path
from typing import Any

from pykit.waiting import PATIENCE, Failure, until

from . import network
from .cluster import SitesCluster
from .network import HOSTS, PLACES, SITE_LINK, TIE_BREAKER

KEEPER = "sites.keeper"
NAMESPACES = ("--net", "--mount", "--pid")


def arguments(words: list[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="scripts/cluster --sites")
    commands = parser.add_subparsers(dest="command", required=True)
    for name in ("start", "stop", "destroy", "status", "heal"):
        commands.add_parser(name)
    for name in ("kill", "wipe", "restart", "log"):
        commands.add_parser(name).add_argument("name", choices=[*PLACES, *(host.name for host in HOSTS)])
    commands.add_parser("cut").add_argument("place", nargs="?", choices=PLACES)
    of_run = commands.add_parser("run")
    of_run.add_argument("place", choices=PLACES)
    of_run.add_argument("words", nargs=argparse.REMAINDER)
    # Only the tie-breaker reaches both sites during a cut.
    return parser.parse_args(["run", TIE_BREAKER, "pohmelfs", *words] if words[0] == "status" else words)


def keeper_of(root: Path) -> int | None:
    """The keeper holds a lock on its file, so an id from before a reboot is not trusted."""
    with (root / "keeper.pid").open("a+") as file:
        try:
            fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
        except BlockingIOError:
            file.seek(0)
            return int(file.read())
    return None


def start_keeper(cluster: SitesCluster) -> int:
    with (cluster.state / "keeper.pid").open("w") as file, cluster.log("keeper").open("w") as log:
        fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        parent = subprocess.Popen(
            ("unshare", *NAMESPACES, "--mount-proc", "--kill-child", sys.executable, "-m", KEEPER),
            stdin=file,
            stdout=subprocess.PIPE,
            stderr=log,
            start_new_session=True,
        )
        if not parent.stdout or not parent.stdout.readline():
            raise Failure(f"cannot make the network: {cluster.log('keeper').read_text()}")
        pid = int(subprocess.check_output(("pgrep", "--parent", str(parent.pid))))
        print(pid, file=file)
        return pid


def outside(cluster: SitesCluster, given: argparse.Namespace) -> None:
    keeper = keeper_of(cluster.state)
    if given.command == "start":
        keeper = keeper or start_keeper(cluster)
    again = (
        *("nsenter", f"--target={keeper}", *NAMESPACES, "env", f"--chdir={Path.cwd()}"),
        *(sys.executable, "-m", "sites.by_hand", "inside", *sys.argv[2:]),
    )
    if given.command == "log":
        for host in network.hosts_of(given.name):
            print(cluster.log(host.name).read_text(), end="")
    elif given.command in ("stop", "destroy"):
        if keeper:
            handle = os.pidfd_open(keeper)
            subprocess.run(again, check=False)
            signal.pidfd_send_signal(handle, signal.SIGKILL)
            if not select.select([handle], [], [], PATIENCE)[0]:
                raise Failure(f"process {keeper} does not end")
        if given.command == "destroy":
            shutil.rmtree(cluster.state)
    elif keeper:
        os.execvp(again[0], again)
    else:
        raise Failure("the cluster does not run: start it")


def migrates(cluster: SitesCluster) -> bool:
    """Waits until all metadata servers have replayed the log, because each tells its own format level."""

    def replayed() -> Any:
        status = cluster.status()
        if not status.get("leader") or not all(server["reachable"] for server in status["meta"]):
            return None
        return status if len({server["applied"] for server in status["meta"]}) == 1 else None

    findings = until("the metadata servers", replayed).get("findings", [])
    return any(finding["code"] == "upgrade-needed" for finding in findings)


def inside(cluster: SitesCluster, given: argparse.Namespace) -> None:
    match given.command:
        case "start":
            if not cluster.config(HOSTS[-1]).exists():
                cluster.found()
            cluster.start(*PLACES)
            if migrates(cluster):
                print("the cluster only migrates: run `pohmelfs cluster upgrade` in one of its places")
                return
            cluster.wait_for_health()
            print(cluster.run("cluster sites"), end="")
        case "stop" | "destroy":
            cluster.kill(*PLACES, how=signal.SIGTERM)
        case "kill":
            cluster.kill(given.name)
        case "wipe":
            cluster.wipe(given.name)
        case "restart":
            cluster.kill(given.name, how=signal.SIGTERM)
            cluster.start(given.name)
        case "cut" if given.place:
            network.isolate(given.place)
        case "cut":
            SITE_LINK.cut()
        case "heal":
            network.heal()
        case "run":
            os.environ["PATH"] = f"{cluster.program.parent}:{os.environ['PATH']}"
            signal.signal(signal.SIGPIPE, signal.SIG_DFL)
            command = (*cluster.client(given.place), *(given.words or ["bash"]))
            os.execvp(command[0], command)


if __name__ == "__main__":
    side, directory, *rest = sys.argv[1:]
    try:
        act = inside if side == "inside" else outside
        act(SitesCluster(Path(directory), Path(directory, "bin/pohmelfs")), arguments(rest))
    except (Failure, OSError) as failure:
        sys.exit(f"cluster: {failure}")
