"""An upgrade by the chart stops no server that the cluster needs, and a sound one completes.

chart.sh starts the API server and the controller of StatefulSets, and then this program with the older
program and chart. It plays the kubelet: it runs each server's pod with its image and its readiness probe,
on a loopback address.
"""

import json
import os
import signal
import ssl
import sys
import time
import urllib.error
import urllib.request
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from pykit.processes import Process, attempt, run
from pykit.waiting import until

OLDER_PROGRAM, OLDER_CHART, CHART = sys.argv[1:]
PROGRAM = os.environ["POHMELFS_BIN"]
PODS = "https://127.0.0.1:6443/api/v1/namespaces/default/pods"
ADDRESSES = {
    f"up-{role}-{n}": f"127.0.{net}.1{n}" for net, role in ((1, "meta"), (2, "data")) for n in range(3)
}
KEYS = Path("pohmelfs-keys").resolve()
# The controller acts within a second. So many rounds of all probes show that it does not.
QUIET_ROUNDS = 8


def api(url: str, patch: object = None) -> Any:
    headers = {"Authorization": "Bearer test", "Content-Type": "application/merge-patch+json"}
    body = json.dumps(patch).encode() if patch else None
    request = urllib.request.Request(url, body, headers, method="PATCH" if patch else "GET")
    trusting = urllib.request.HTTPSHandler(context=ssl._create_unverified_context())
    with urllib.request.build_opener(urllib.request.ProxyHandler({}), trusting).open(request) as answer:
        return json.load(answer)


@dataclass
class Pod:
    uid: str
    image: str
    server: Process
    probe: list[str]
    is_ready: bool = False

    @staticmethod
    def of(name: str, uid: str, container: Any) -> "Pod":
        program = OLDER_PROGRAM if container["image"] == "older" else PROGRAM
        role, address = container["name"], ADDRESSES[name]
        config = Path(f"{name}.toml")
        text = api(PODS.replace("pods", f"configmaps/up-{role}"))["data"][config.name]
        Path(name).mkdir(exist_ok=True)
        text = text.replace("0.0.0.0", address).replace("/keys/key", str(KEYS / "servers.key"))
        config.write_text(text.replace('"/data/', f'"{Path(name).resolve()}/'))
        words = [
            word.replace("127.0.0.1", address) for word in container["readinessProbe"]["exec"]["command"][1:]
        ]
        server = Process(Path(f"{name}.log"), program, role, "--config", config)
        return Pod(uid, container["image"], server, [program, *words])


class Kubelet:
    def __init__(self) -> None:
        self.pods: dict[str, Pod] = {}
        self.dead_nodes: set[str] = set()
        self.stopped: list[str] = []

    def look_after_pods(self) -> None:
        for told in api(PODS)["items"]:
            name, uid = told["metadata"]["name"], told["metadata"]["uid"]
            if name in self.pods and self.pods[name].uid != uid:
                self.pods.pop(name).server.stop(signal.SIGTERM)
                self.stopped.append(name)
            if name in ADDRESSES:
                if name not in self.pods:
                    self.pods[name] = Pod.of(name, uid, told["spec"]["containers"][0])
                self.look_after(name, self.pods[name])

    def look_after(self, name: str, pod: Pod) -> None:
        if name in self.dead_nodes:
            pod.server.stop(signal.SIGKILL)
        elif not pod.server.pid():
            pod.server.start()
        pod.is_ready = attempt(*pod.probe).returncode == 0
        ready = {"type": "Ready", "status": str(pod.is_ready), "lastTransitionTime": "2000-01-01T00:00:00Z"}
        status = {"phase": "Running", "conditions": [ready]}
        try:
            api(f"{PODS}/{name}/status", {"metadata": {"uid": pod.uid}, "status": status})
        except urllib.error.HTTPError as error:
            # The controller has replaced the pod meanwhile.
            if error.code not in (404, 409, 422):
                raise

    def until(self, what: str, condition: Callable[[], bool]) -> None:
        def holds() -> bool:
            self.look_after_pods()
            return condition()

        until(what, holds)

    def until_all_run(self, image: str) -> None:
        def count() -> int:
            return sum(pod.is_ready and pod.image == image for pod in self.pods.values())

        self.until(f"all servers to run the image {image}", lambda: count() == len(ADDRESSES))
        self.stopped.clear()

    def stay_a_while(self) -> None:
        for _ in range(QUIET_ROUNDS):
            self.look_after_pods()
            time.sleep(1)


def upgrade(image: str, *more: str) -> str:
    """The complaint of Helm, if it refuses."""
    done = attempt("helm", "upgrade", "up", CHART, "--reuse-values", "--set", f"image={image}", *more)
    return done.stderr if done.returncode else ""


def files(*words: str | Path) -> str:
    cluster = ",".join(f"{address}:7000" for name, address in ADDRESSES.items() if "meta" in name)
    return run(PROGRAM, "--cluster", cluster, "--key", KEYS / "admin.key", *words)


def main() -> None:
    hosts = [f"{address} {name}.{name[:-2]}.default.svc\n" for name, address in ADDRESSES.items()]
    Path("hosts").write_text("".join(["127.0.0.1 localhost\n", *hosts]))
    run("mount", "--bind", "hosts", "/etc/hosts")
    Path("file").write_text("line\n" * 100_000)
    kubelet = Kubelet()
    run("helm", "install", "up", OLDER_CHART, "--set", "image=older")
    kubelet.until_all_run("older")
    files("fs", "put", "file", "/first")

    print("no upgrade begins while a server is down", flush=True)
    kubelet.dead_nodes = {"up-meta-0"}
    kubelet.look_after_pods()
    assert "up-meta-0" in upgrade("newer")
    kubelet.dead_nodes.clear()
    kubelet.until_all_run("older")

    print("a sound upgrade from the older chart completes", flush=True)
    assert upgrade("newer") == ""
    kubelet.until_all_run("newer")
    assert files("fs", "cat", "/first") == Path("file").read_text()

    print("an upgrade waits while a server that it has not reached is down", flush=True)
    assert upgrade("next") == ""
    kubelet.dead_nodes = {"up-meta-0", "up-data-0"}
    kubelet.until("the first servers to be upgraded", lambda: len(kubelet.stopped) == 2)
    kubelet.stay_a_while()
    assert sorted(kubelet.stopped) == ["up-data-2", "up-meta-2"], kubelet.stopped
    files("fs", "put", "file", "/second")
    kubelet.dead_nodes.clear()
    kubelet.until_all_run("next")

    print("a forced upgrade goes on", flush=True)
    kubelet.dead_nodes = {"up-data-0"}
    kubelet.look_after_pods()
    force = next(word for word in upgrade("forced").split() if word.startswith("forceRevision="))
    assert upgrade("forced", "--set", force) == ""
    kubelet.until("the second data server to be stopped", lambda: "up-data-1" in kubelet.stopped)


main()
