"""A program that appends to a log, and so takes each byte that becomes free."""

import os
import sys
import time

BYTES_MAX = 256 << 20


def main(path: str) -> None:
    log = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_APPEND)
    size = 1 << 20
    written = 0
    while written < BYTES_MAX:
        try:
            written += os.write(log, os.urandom(size))
        except OSError:
            size = max(size // 4, 256)
            time.sleep(0.01)


if __name__ == "__main__":
    main(sys.argv[1])
