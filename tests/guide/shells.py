"""Keeps one shell on each machine, so that variables and background jobs last from step to step."""

import re
import select
import shlex
import shutil
import subprocess
from pathlib import Path

# This only ends a step that hangs. A loaded machine must stay far below it.
PATIENCE_SECONDS = 240

ENTER = "nsenter --mount --net --pid --uts --ipc --root --wd --target"
ENVIRONMENT = "env -i -C /root PATH=/usr/sbin:/usr/bin HOME=/root AWS_EC2_METADATA_DISABLED=true"


class Shells:
    def __init__(self, work: Path, inits: dict[str, str]) -> None:
        """`inits` has the first process of each machine. Without any, commands run on this machine."""
        self.work = work
        self.count = 0
        prefixes = {host: f"{ENTER} {pid} {ENVIRONMENT}" for host, pid in inits.items()} or {"": ""}
        self.shells = {
            host: subprocess.Popen(
                [*prefix.split(), "bash"], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
            )
            for host, prefix in prefixes.items()
        }

    def run(self, host: str, command: str) -> tuple[int, Path]:
        """Returns the exit code, and the file that takes the output."""
        # The machines have no ssh server.
        if copy := re.fullmatch(r"scp (\S+) (\w+):(\S*)", command):
            target = Path("/root", copy[3]).relative_to("/")
            shutil.copy(self.work / host / "root" / copy[1], self.work / copy[2] / target)
            command = "true"
        self.count += 1
        name = f"output-{self.count}"
        output = self.work / host / name
        inside = f"/{name}" if host else shlex.quote(str(output))
        shell = self.shells[host]
        assert shell.stdin and shell.stdout
        print(f"eval {shlex.quote(command)} </dev/null >{inside} 2>&1; echo $?", file=shell.stdin, flush=True)
        if not select.select([shell.stdout], [], [], PATIENCE_SECONDS)[0]:
            raise TimeoutError(f"{host}# {command}\n{output.read_text()}")
        return int(shell.stdout.readline()), output
