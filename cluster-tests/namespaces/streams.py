"""Ten TCP connections that echo several full-sized segments at a time.

`serve` runs the server. `connect ADDRESS` answers each line on stdin with the longest pause since the previous line, once
every connection has made progress. It exits if a connection breaks.
"""
import os
import socket
import sys
import threading
import time

PORT = 443
BLOCK = bytes(range(256)) * 16
pauses: list[list[float]] = [[] for _ in range(10)]


def echo(connection: socket.socket) -> None:
    while data := connection.recv(65536):
        connection.sendall(data)


def exchange(durations: list[float]) -> None:
    try:
        connection = socket.create_connection((sys.argv[2], PORT))
        while True:
            started = time.monotonic()
            connection.sendall(BLOCK)
            assert connection.recv(len(BLOCK), socket.MSG_WAITALL) == BLOCK
            durations.append(time.monotonic() - started)
            time.sleep(0.25)
    except (OSError, AssertionError) as error:
        print(repr(error), file=sys.stderr)
        os._exit(1)


if sys.argv[1] == "serve":
    server = socket.create_server(("", PORT))
    while True:
        threading.Thread(target=echo, args=(server.accept()[0],)).start()
for durations in pauses:
    threading.Thread(target=exchange, args=(durations,), daemon=True).start()
for _ in sys.stdin:
    counts = [len(it) for it in pauses]
    while any(len(it) < count + 2 for it, count in zip(pauses, counts)):
        time.sleep(0.1)
    print(f"longest pause {max(map(max, pauses)):.1f} s", flush=True)
    for durations in pauses:
        durations.clear()
