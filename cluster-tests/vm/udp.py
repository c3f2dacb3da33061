"""UDP traffic for the NIC tests.

udp.py serve               echoes datagrams, with the sender's IPv4 address in the first four bytes
udp.py echo FROM TO BYTES [FLOWS]
                           sends a datagram on each flow (default: 32, so that every queue gets some), and prints the
                           address that the server saw. Fails unless every flow gets its datagram back unchanged
udp.py burst TO COUNT      sends that many small datagrams on 256 flows, without waiting for replies
"""
import os
import socket
import sys

PORT = 7000
FLOWS = 32


def serve() -> None:
    server = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
    server.bind(("", PORT))
    while True:
        data, sender = server.recvfrom(65535)
        server.sendto(socket.inet_aton(sender[0]) + data[4:], sender)


def exchange(flow: socket.socket, data: bytes) -> bytes:
    """Returns the reply. Tries three times, because the first datagram may be lost while a neighbour is resolved."""
    for _ in range(3):
        flow.send(data)
        try:
            return flow.recv(65535)
        except TimeoutError:
            pass
    sys.exit(f"no reply to source port {flow.getsockname()[1]}")


def echo(source: str, destination: str, size: int, flows: int = FLOWS) -> None:
    seen: set[str] = set()
    for _ in range(flows):
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as flow:
            flow.settimeout(3)
            flow.bind((source, 0))
            flow.connect((destination, PORT))
            data = os.urandom(size)
            reply = exchange(flow, data)
        if reply[4:] != data[4:]:
            sys.exit("a reply differs from its request")
        seen.add(socket.inet_ntoa(reply[:4]))
    print(*sorted(seen))


def burst(destination: str, count: int) -> None:
    sender = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
    for number in range(count):
        sender.sendto(b"x", (destination, PORT + 1 + number % 256))


if sys.argv[1] == "serve":
    serve()
elif sys.argv[1] == "burst":
    burst(sys.argv[2], int(sys.argv[3]))
else:
    echo(sys.argv[2], sys.argv[3], *map(int, sys.argv[4:]))
