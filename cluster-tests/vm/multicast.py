"""Plays a multicast routing daemon for a minute: routes 239.1.1.1 from 10.0.1.10 to the network 10.0.2.0/24."""

import socket
import struct
import time

MRT_INIT: int = 200
MRT_ADD_VIF: int = 202
MRT_ADD_MFC: int = 204

with socket.socket(socket.AF_INET, socket.SOCK_RAW, socket.IPPROTO_IGMP) as router:
    router.setsockopt(socket.IPPROTO_IP, MRT_INIT, 1)
    for index, address in enumerate(["10.0.1.1", "10.0.2.1"]):
        interface = struct.pack("HBBI4s4x", index, 0, 1, 0, socket.inet_aton(address))
        router.setsockopt(socket.IPPROTO_IP, MRT_ADD_VIF, interface)
    source, group = socket.inet_aton("10.0.1.10"), socket.inet_aton("239.1.1.1")
    router.setsockopt(socket.IPPROTO_IP, MRT_ADD_MFC, struct.pack("4s4sH32s18x", source, group, 0, bytes([0, 1])))
    print("ready", flush=True)
    time.sleep(60)
