"""Stands in for ssh and sshd, in the namespaces of the benchmark: one TCP connection, without encryption."""

import contextlib
import os
import signal
import socket
import subprocess
import sys
import threading

PORT = 7022
PIECE_LEN = 1 << 18


def serve(address: str) -> None:
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)
    with socket.create_server((address, PORT)) as listener:
        while True:
            connection, _ = listener.accept()
            if os.fork() == 0:
                signal.signal(signal.SIGCHLD, signal.SIG_DFL)
                listener.close()
                connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                # Without a buffer, what follows the line is left for the command.
                command = connection.makefile("rb", buffering=0).readline()
                stream = connection.fileno()
                os._exit(subprocess.call(["sh", "-c", command.decode()], stdin=stream, stdout=stream))
            connection.close()


def call(address: str, command: str) -> None:
    def send() -> None:
        with contextlib.suppress(OSError):
            while piece := os.read(0, PIECE_LEN):
                connection.sendall(piece)
            connection.shutdown(socket.SHUT_WR)

    try:
        connection = socket.create_connection((address, PORT))
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        connection.sendall(f"{command}\n".encode())
        threading.Thread(target=send, daemon=True).start()
        while piece := connection.recv(PIECE_LEN):
            sys.stdout.buffer.write(piece)
            sys.stdout.buffer.flush()
    except OSError:
        os._exit(255)


if __name__ == "__main__":
    if sys.argv[1] == "--serve":
        serve(sys.argv[2])
    else:
        call(sys.argv[1], sys.argv[2])
