"""Plays Kubernetes for the CSI driver. tests/mount/csi.rs runs this in a mount namespace.

Messages are dictionaries by the tags of csi.proto, and curl carries them, so the driver shares no code.
"""

import contextlib
import errno
import functools
import os
import random
import re
import signal
import subprocess
import time
from collections.abc import Callable, Iterator
from itertools import islice
from pathlib import Path
from typing import Any

from pykit.waiting import until

Message = dict[int, Any]
INVALID, NOT_FOUND, EXISTS, EXHAUSTED, PRECONDITION = 3, 5, 6, 8, 9
ABORTED, OUT_OF_RANGE, UNIMPLEMENTED, INTERNAL, UNAVAILABLE = 10, 11, 12, 13, 14
MIB = 1 << 20
INACCESSIBLE = 2
SHARED: Message = {2: {}, 3: {1: 5}}
CSI = [os.environ["P"], "csi"]
COMMANDS = {
    "Controller": [*CSI, "controller", "--socket=sockets/Controller"],
    # As in a pod, the driver has a mount namespace of its own.
    "Node": [
        "unshare",
        "-m",
        "--propagation=unchanged",
        *CSI,
        "node",
        "--socket=sockets/Node",
        "--name=n1",
        "--mount=host/m",
    ],
    "mount": ["unshare", "-m", "--propagation=unchanged", *CSI, "mount", "host/m", "-owriteback"],
}
running: dict[str, subprocess.Popen[bytes]] = {}


def varint(number: int) -> bytes:
    return bytes([number]) if number < 128 else bytes([number & 127 | 128]) + varint(number >> 7)


def encode(message: Message) -> bytes:
    out = b""
    for tag, value in message.items():
        if isinstance(value, int):
            out += varint(tag << 3) + varint(value % (1 << 64))
        else:
            inner = value.encode() if isinstance(value, str) else encode(value)
            out += varint(tag << 3 | 2) + varint(len(inner)) + inner
    return out


def read_varint(stream: Iterator[int]) -> int:
    byte = next(stream, 0)
    return byte if byte < 128 else byte & 127 | read_varint(stream) << 7


def fields(message: bytes, tag: int, *below: int) -> list[Any]:
    """All values at a path of tags."""
    stream, found = iter(message), list[Any]()
    while key := read_varint(stream):
        number = read_varint(stream)
        value: Any = bytes(islice(stream, number)) if key & 7 else number
        if key >> 3 == tag:
            found += fields(value, *below) if below else [value]
    return found


def part_of(name: str) -> str:
    return "Node" if name.startswith("Node") else "Controller"


def begin(name: str, message: Message | bytes) -> subprocess.Popen[bytes]:
    if isinstance(message, dict):
        message = len(encode(message)).to_bytes(5, "big") + encode(message)
    Path("request").write_bytes(message)
    service = "Identity" if "Plugin" in name or name == "Probe" else part_of(name)
    words = (
        "curl -s -m 120 --noproxy * --http2-prior-knowledge -H content-type:application/grpc -D /dev/stderr"
    )
    words += f" --data-binary @request --unix-socket sockets/{part_of(name)} http://localhost/csi.v1.{service}/{name}"
    return subprocess.Popen(words.split(), stdout=subprocess.PIPE, stderr=subprocess.PIPE)


def attempt(name: str, message: Message | bytes) -> tuple[int | None, bytes]:
    body, headers = begin(name, message).communicate()
    status = re.search(rb"grpc-status: (\d+)", headers)
    return (int(status[1]) if status else None), (body[5:] if body else headers)


def call(name: str, message: Message | bytes, code: int = 0) -> bytes:
    answer = attempt(name, message)
    assert answer[0] == code, (name, message, answer)
    return answer[1]


def restart(part: str) -> None:
    if part in running:
        running[part].kill()
        running[part].wait()
    running[part] = subprocess.Popen(COMMANDS[part])
    until(
        f"the start of {part}",
        lambda: (
            os.path.ismount("host/m") if part == "mount" else attempt(f"{part}GetCapabilities", {})[0] == 0
        ),
    )


def insist(name: str, message: Message, has_begun: Callable[[], object] = lambda: True) -> bytes:
    """Kills the driver at some moment of a call. Two repetitions must then give the same answer."""
    caller = begin(name, message)
    until("the call to begin", lambda: has_begun() or caller.poll() is not None)
    time.sleep(random.uniform(0, 0.05))
    restart(part_of(name))
    caller.communicate()
    answer = call(name, message)
    assert call(name, message) == answer
    return answer


def fails(number: int, action: Callable[[], object]) -> bool:
    try:
        action()
    except OSError as error:
        return error.errno == number
    return False


def volume(name: str, size: int = 8 * MIB) -> Message:
    return {1: name, 2: {1: size}, 3: SHARED}


def publish(name: str, pod: str) -> Message:
    return {1: name, 4: os.path.abspath(f"host/{pod}"), 5: SHARED}


def published(name: str, pod: str) -> Message:
    return {1: name, 2: os.path.abspath(f"host/{pod}")}


def volumes_reach_pods() -> None:
    assert fields(call("GetPluginInfo", {}), 1) == [b"csi.pohmelfs"]
    assert fields(call("GetPluginCapabilities", {}), 1, 2, 1) == [1]
    assert fields(call("NodeGetInfo", {}), 1) == [b"n1"]
    call("Probe", {})
    assert fields(insist("CreateVolume", volume("a") | {4: {1: "gid", 2: "77"}}), 1, 1) == [8 * MIB]
    assert fields(call("ValidateVolumeCapabilities", {1: "a", 3: SHARED}), 1, 2) == [encode(SHARED)]
    assert not fields(call("ValidateVolumeCapabilities", {1: "a", 3: {1: {}}}), 1)
    call("NodePublishVolume", publish("a", "one"), UNAVAILABLE)
    restart("mount")
    insist("NodePublishVolume", publish("a", "one"))
    with open("host/one/file", "wb", buffering=0) as file:
        insist("NodePublishVolume", publish("a", "two") | {6: 1})
        file.write(b"x" * MIB)
    assert Path("host/two/file").read_bytes() == b"x" * MIB
    assert (os.stat("host/one").st_gid, os.stat("host/one").st_mode & 0o777) == (77, 0o777)
    assert fails(errno.EROFS, Path("host/two/new").touch)
    call("NodePublishVolume", publish("a", "two"), EXISTS)
    assert fields(call("GetCapacity", {}), 1)[0] > 0


def the_size_is_a_quota() -> None:
    # The figures count only what is durable, and the mount repeats an answer for a moment.
    until(
        "the size of the volume",
        lambda: MIB in fields(call("NodeGetVolumeStats", published("a", "one")), 1, 3),
    )
    stats = call("NodeGetVolumeStats", published("a", "one"))
    assert (fields(stats, 1, 2)[0], fields(stats, 1, 3)[0]) == (8 * MIB, MIB), stats
    assert fails(errno.EDQUOT, lambda: Path("host/one/large").write_bytes(b"l" * 12 * MIB))
    assert fields(insist("ControllerExpandVolume", {1: "a", 2: {1: 64 * MIB}}), 1) == [64 * MIB]
    assert fields(call("ControllerExpandVolume", {1: "a", 2: {1: MIB}}), 1) == [64 * MIB]
    Path("host/one/larger").write_bytes(b"l" * 12 * MIB)
    os.unlink("host/one/large")
    os.unlink("host/one/larger")


def snapshots_and_clones_are_whole() -> None:
    for number in range(40):
        os.makedirs(f"host/one/{number}/below")
    taken = insist("CreateSnapshot", {1: "a", 2: "s"})
    assert (fields(taken, 1, 1), fields(taken, 1, 2)) == ([64 * MIB], [b"a@csi-s"])
    call("ControllerExpandVolume", {1: "a", 2: {1: 65 * MIB}})
    assert fields(call("ListSnapshots", {}), 1, 1, 1) == [64 * MIB]
    Path("host/one/later").touch()
    insist(
        "CreateVolume",
        volume("b") | {6: {2: {1: "a"}}},
        lambda: list(Path("host/m/volumes/.making/b").glob("*")),
    )
    assert subprocess.call(["diff", "-r", "host/one", "host/m/volumes/b"]) == 0
    call("CreateVolume", volume("b"), EXISTS)
    call("CreateVolume", volume("tiny", 4096) | {6: {2: {1: "a"}}}, OUT_OF_RANGE)
    call("CreateSnapshot", {1: "b", 2: "s"}, EXISTS)
    call("CreateSnapshot", {1: "b", 2: "t"})
    page = call("ListSnapshots", {1: 1})
    assert fields(page, 1, 1, 2) == [b"a@csi-s"]
    for query in [{2: fields(page, 2)[0].decode()}, {3: "b"}, {4: "b@csi-t"}]:
        assert fields(call("ListSnapshots", query), 1, 1, 2) == [b"b@csi-t"]
    insist("DeleteVolume", {1: "b"})
    for name, snapshot, has_later in [("c", "a@csi-s", False), ("d", "b@csi-t", True)]:
        call("CreateVolume", volume(name) | {6: {1: {1: snapshot}}})
        insist("DeleteSnapshot", {1: snapshot})
        assert Path(f"host/m/volumes/{name}/file").read_bytes() == b"x" * MIB
        assert os.path.exists(f"host/m/volumes/{name}/later") == has_later
    assert not call("ListSnapshots", {}) and not os.listdir("host/m/volumes/.making")
    assert sorted(os.listdir("host/m/volumes")) == [".making", "a", "c", "d"]


def a_call_outlives_its_caller() -> None:
    os.kill(int(os.environ["META"]), signal.SIGSTOP)
    callers = [begin("CreateVolume", volume("e"))]
    callers.append(subprocess.Popen(callers[0].args, stderr=subprocess.PIPE))
    until("the end of a call", lambda: any(caller.poll() is not None for caller in callers))
    for caller in callers:
        caller.kill()
    call("DeleteVolume", {1: "e"}, ABORTED)
    os.kill(int(os.environ["META"]), signal.SIGCONT)
    until("the directory of the volume", lambda: os.path.exists("host/m/volumes/e"))


def bad_input_harms_nothing() -> None:
    changes: list[Message] = [
        {1: ""},
        {2: {1: -1}},
        {2: {1: 9, 2: 8}},
        {3: {1: {}}},
        {4: {1: "mode", 2: "\n9ü"}},
    ]
    for change in changes:
        call("CreateVolume", volume("bad") | change, INVALID)
    for frame in [b"\0", b"\0\xff\xff\xff\xff", b"\0\0\0\0\1\xff"]:
        call("CreateVolume", frame, INVALID)
    call("CreateVolume", volume("x" * 65_536), EXHAUSTED)
    call("CreateVolume", volume("a", 100 * MIB), EXISTS)
    call("CreateVolume", volume("bad") | {6: {1: {1: "a@none"}}}, NOT_FOUND)
    call("NodeStageVolume", {}, UNIMPLEMENTED)
    assert re.fullmatch(b"_[0-9a-f]{32}", fields(call("CreateVolume", volume("../out")), 1, 2)[0])
    os.mkdir("host/m/volumes/foreign")
    os.symlink("a", "host/m/volumes/link")
    call("DeleteVolume", {1: "foreign"}, PRECONDITION)
    for name in ["..", "a/0", "link", "none"]:
        call("NodePublishVolume", publish(name, "three"), NOT_FOUND)
        call("DeleteVolume", {1: name})
    call("NodeUnpublishVolume", published("c", "one"), INTERNAL)
    assert os.path.exists("host/one/0/below") and not os.path.exists("host/three")


def a_later_access_mode_allows_writers() -> None:
    readers: Message = {2: {}, 3: {1: 3}}
    message = encode(volume("mixed") | {3: readers}) + encode({3: SHARED})
    context = fields(call("CreateVolume", len(message).to_bytes(5, "big") + message), 1, 3)
    assert context == [encode({1: "writable", 2: "true"})]
    for more, is_read_only in [({}, True), ({8: {1: "writable", 2: "true"}}, False)]:
        call("NodePublishVolume", publish("mixed", "three") | {5: readers} | more)
        assert fails(errno.EROFS, Path("host/three/new").touch) == is_read_only
        call("NodeUnpublishVolume", published("mixed", "three"))


def an_unpublish_waits_until_the_changes_are_stored() -> None:
    call("NodePublishVolume", publish("c", "three"))
    os.mkdir("host/three/out")
    for number in range(6):
        Path(f"host/three/out/{number}").write_text("first")
    os.kill(int(os.environ["META"]), signal.SIGSTOP)
    Path("host/three/out/result").write_text("last")
    caller = begin("NodeUnpublishVolume", published("c", "three"))
    with contextlib.suppress(subprocess.TimeoutExpired):
        caller.wait(2)
    has_waited = caller.poll() is None
    os.kill(int(os.environ["META"]), signal.SIGCONT)
    assert has_waited and b"grpc-status: 0" in caller.communicate()[1]


def is_live(path: str) -> bool:
    return os.path.exists(path) and os.stat(path).st_dev == os.stat("host/m").st_dev


def faults(request: Message) -> list[int]:
    return fields(call("NodeGetVolumeHealth", request), 1, 2, 1)


def a_dead_mount_is_reported_and_replaced() -> None:
    # The kubelet binds a subPath itself.
    Path("host/part").touch()
    subprocess.run(["mount", "--bind", "host/one/file", "host/part"], check=True)
    assert fields(call("NodeGetCapabilities", {}), 1, 1, 1) == [2, 7]
    assert faults(published("a", "one")) == faults({1: "a"}) == []
    call("NodeGetVolumeHealth", {1: "none"}, NOT_FOUND)
    running["mount"].kill()
    until("the report of the dead mount", lambda: faults(published("a", "one")) == [INACCESSIBLE])
    assert faults({1: "a"}) == [INACCESSIBLE]
    call("NodeGetVolumeStats", published("a", "one"), UNAVAILABLE)
    call("NodePublishVolume", publish("a", "one"), UNAVAILABLE)
    restart("mount")
    assert Path("host/m/volumes/c/out/result").read_text() == "last"
    for path in ["host/one/file", "host/two/file", "host/part"]:
        until(f"the return of {path}", functools.partial(is_live, path))
        assert Path(path).read_bytes() == b"x" * MIB
    assert fails(errno.EROFS, Path("host/two/new").touch)
    subprocess.run(["umount", "-i", "host/part"], check=True)
    os.unlink("host/part")
    call("NodePublishVolume", publish("a", "one"))
    for pod in ["one", "two"]:
        insist("NodeUnpublishVolume", published("a", pod))
    assert os.listdir("host") == ["m"] and os.path.exists("host/m/volumes/a/file")


os.mkdir("host")
subprocess.run(["mount", "--make-shared", "-t", "tmpfs", "tmpfs", "host"], check=True)
try:
    restart("Controller")
    restart("Node")
    volumes_reach_pods()
    the_size_is_a_quota()
    snapshots_and_clones_are_whole()
    a_call_outlives_its_caller()
    bad_input_harms_nothing()
    a_later_access_mode_allows_writers()
    an_unpublish_waits_until_the_changes_are_stored()
    a_dead_mount_is_reported_and_replaced()
finally:
    for process in running.values():
        process.kill()
