"""Runs in a guest, and calls the functions that `guest.Guest` sends, one for each connection.

All calls share this process, so descriptors and locks last from one call to the next. The agent trusts its
callers: only the private network of the test reaches it.
"""

import sys
import threading
from multiprocessing.connection import Connection, Listener

PORT = 4000
READY = "the agent listens"


def answer(caller: Connection) -> None:
    with caller:
        function, arguments = caller.recv()
        try:
            result = function(*arguments)
        except Exception as error:
            caller.send((None, error))
        else:
            caller.send((result, None))


def main() -> None:
    listener = Listener((sys.argv[1], PORT), backlog=16)
    print(READY)
    while True:
        threading.Thread(target=answer, args=(listener.accept(),)).start()


if __name__ == "__main__":
    main()
