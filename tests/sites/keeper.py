"""Process 1 of the namespaces of scripts/cluster --sites. Servers, links and mounts end with it."""

import os
import signal
import sys

from . import network

if __name__ == "__main__":
    if os.getpid() != 1:
        sys.exit("This program changes the network and /run: start it with scripts/cluster --sites start.")
    network.make()
    # The servers become its children, and the kernel then reaps them.
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)
    print("ready", flush=True)
    while True:
        signal.pause()
