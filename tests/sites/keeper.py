"""Process 1 of the namespaces of scripts/cluster --sites. Servers, links and mounts end with it."""

import signal

from pykit.namespaces import become_init

from . import network

if __name__ == "__main__":
    become_init("scripts/cluster --sites start")
    network.make()
    # The servers become its children, and the kernel then reaps them.
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)
    print("ready", flush=True)
    while True:
        signal.pause()
