"""TCP traffic for the NIC tests.

tcp.py serve                  echoes the data of every connection
tcp.py mss TO                 prints the maximum segment size of a new connection
tcp.py survive TO COMMAND...  opens 16 connections and runs the command. Fails unless every connection carries data both
                              before and after it
"""
import os
import socket
import socketserver
import subprocess
import sys

PORT = 7001
CONNECTIONS = 16
TIMEOUT_S = 60


class Echo(socketserver.BaseRequestHandler):
    def handle(self) -> None:
        while data := self.request.recv(65536):
            self.request.sendall(data)


def connect(destination: str) -> socket.socket:
    return socket.create_connection((destination, PORT), TIMEOUT_S)


def exchange(connections: list[socket.socket]) -> None:
    """Makes enough round trips on each connection for its session to be offloaded."""
    for connection in connections:
        with connection.makefile("rb") as replies:
            for _ in range(20):
                data = os.urandom(1000)
                connection.sendall(data)
                if replies.read(len(data)) != data:
                    sys.exit("a reply differs from its request")


if sys.argv[1] == "serve":
    socketserver.ThreadingTCPServer.request_queue_size = CONNECTIONS
    socketserver.ThreadingTCPServer(("", PORT), Echo).serve_forever()
elif sys.argv[1] == "mss":
    print(connect(sys.argv[2]).getsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG))
else:
    opened = [connect(sys.argv[2]) for _ in range(CONNECTIONS)]
    exchange(opened)
    subprocess.run(sys.argv[3:], check=True)
    exchange(opened)
